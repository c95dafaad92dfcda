"""Read and write kfs without a mount. After `kfs login`, any library that uses fsspec takes `kfs://` URLs:

    pandas.read_parquet("kfs:///sales/2026.parquet", columns=["total"])

`KfsFileSystem` has the other calls. A child `kfs` process holds the login and talks to Kafka.
"""

from ._errors import DiscardedWarning, ExpiredError, FileChangedError, LoginError
from ._filesystem import KfsFileSystem
from ._finished import FinishedFile, FinishedFiles
from ._reader import Reader
from ._records import Author, Info, Version
from ._writer import Writer

__all__ = [
    "Author",
    "DiscardedWarning",
    "ExpiredError",
    "FileChangedError",
    "FinishedFile",
    "FinishedFiles",
    "Info",
    "KfsFileSystem",
    "LoginError",
    "Reader",
    "Version",
    "Writer",
]
