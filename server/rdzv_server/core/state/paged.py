"""A table that is stored in pages, so that changing one row does not rewrite all of them."""

from collections.abc import Iterable, Iterator, Mapping

from rdzv_server.core.state.int_map import IntMap

PAGE_ROWS = 256
"""A page takes about 2 kB and 5 µs to encode. A table of 100,000 ranks has 400 of them."""


class Paged(Mapping[int, int]):
    """Rows fill the pages in order of arrival, so scattered numbers cannot cause more pages."""

    __slots__ = ("_page_of", "pages")

    def __init__(self, rows: Iterable[tuple[int, int]] = ()) -> None:
        self.pages: list[dict[int, int]] = []
        self._page_of = IntMap[int]()
        for key, value in rows:
            self.put(key, value)

    def __getitem__(self, key: int) -> int:
        return self.pages[self._page_of[key]][key]

    def __contains__(self, key: object) -> bool:
        return key in self._page_of

    def __iter__(self) -> Iterator[int]:
        return iter(self._page_of)

    def __len__(self) -> int:
        return len(self._page_of)

    def put(self, key: int, value: int) -> int:
        """Set a row and return the number of its page."""
        page = self._page_of.get(key)
        if page is None:
            if not self.pages or len(self.pages[-1]) >= PAGE_ROWS:
                self.pages.append({})
            page = self._page_of[key] = len(self.pages) - 1
        self.pages[page][key] = value
        return page

    def remove(self, key: int) -> int:
        """Delete a row and return the number of its page."""
        page = self._page_of.pop(key)
        del self.pages[page][key]
        return page
