"""The bytes of a run's recorded replies."""

from rdzv_proto.messages import Released
from rdzv_server.core.state.quotas import Account


def test_a_gather_counts_once_until_its_last_member_has_acknowledged_it() -> None:
    account, reply = Account(), Released(round=1, payloads=[bytes(10_000), None])
    account.hold(reply)
    account.hold(reply)
    assert 10_000 < account.reply_bytes < 11_000
    account.release(reply)
    assert account.reply_bytes > 10_000
    account.release(reply)
    assert account.reply_bytes == 0
