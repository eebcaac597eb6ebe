"""Finds objects that the script has made but not passed."""

import gc
from typing import Any


def instances(*kinds: type) -> list[Any]:
    """Find objects by their reference to their class.

    A list of all objects would include a tuple that another thread is still filling, and Python
    then fails to resize it.
    """
    classes = list(kinds)
    for kind in classes:
        classes += type.__subclasses__(kind)
    return [one for one in gc.get_referrers(*classes) if issubclass(type(one), kinds)]
