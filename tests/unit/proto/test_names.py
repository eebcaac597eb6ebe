"""Which names mean the same host."""

from rdzv_proto.names import DOTS_MAX, same_host


def test_a_host_matches_with_and_without_its_domain() -> None:
    pod = "worker-0.job.team.svc.cluster.local"
    assert same_host("worker-0", [pod, "worker-01"]) == [pod]
    assert same_host(pod, ["worker-0", "worker-1"]) == ["worker-0"]


def test_nested_names_match_only_a_few_others() -> None:
    nested = ["a" + ".a" * dots for dots in range(60)]
    assert same_host("a", nested) == nested[: DOTS_MAX + 1]
    assert same_host(nested[DOTS_MAX], nested) == nested[: DOTS_MAX + 1]
    assert all(same_host(name, nested) == [name] for name in nested[DOTS_MAX + 1 :])
