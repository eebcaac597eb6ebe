"""msgspec crashes if one thread decodes a type while another is still reading its annotations."""

import sys

from tests.kit.processes import execute

LATE_TYPES = """
import sys
import msgspec
import rdzv_proto.codec
from rdzv_proto.versions import NEWEST

class Late(msgspec.Struct):
    field: int

def note(frame, event, _):
    if event == "call" and frame.f_code.co_name == "get_class_annotations":
        print(frame.f_locals[frame.f_code.co_varnames[0]].__name__)

sys.setprofile(note)
for kind in (*NEWEST.messages.values(), Late):
    msgspec.msgpack.Decoder(kind)
"""


def test_all_messages_are_described_at_import_before_threads_can_race_for_them() -> None:
    assert execute(sys.executable, "-c", LATE_TYPES).stdout.split() == ["Late"]
