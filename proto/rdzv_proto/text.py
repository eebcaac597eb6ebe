"""Makes untrusted text safe to show in a log, on a terminal or in an error.

The message types already reject control characters in names. This second defence also covers keys,
bytes of other protocols, and Unicode characters that are invisible or reverse the text direction.
"""


def visible(text: str, chars_max: int | None = None) -> str:
    """Escape unprintable characters as Python does, and cut the result after `chars_max`."""
    if chars_max is not None:
        text = text[: chars_max + 1]
    if not text.isprintable():
        # Backslashes are escaped too, or the text could forge an escape.
        text = "".join(
            c if c.isprintable() and c != "\\" else c.encode("unicode_escape").decode()
            for c in text
        )
    if chars_max is not None and len(text) > chars_max:
        return text[:chars_max] + "…"
    return text
