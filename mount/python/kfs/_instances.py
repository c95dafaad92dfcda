"""Decides when fsspec may reuse a filesystem. Its `rsync` and its generic `cp` need that."""

import os
from typing import Any

from fsspec.config import apply_config
from fsspec.spec import _Cached

from ._child import Login

_FILE_OPTIONS = ("credential", "password_file", "config")


class Cached(_Cached):
    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        kwargs = apply_config(cls, kwargs)
        files = [os.path.expanduser(kwargs[name]) for name in _FILE_OPTIONS if kwargs.get(name) is not None]
        # The meaning of `at="1h ago"` or of a relative path changes over time.
        if kwargs.get("at") is not None or not all(map(os.path.isabs, files)):
            kwargs["skip_instance_cache"] = True
        return super().__call__(*args, **kwargs)

    @property
    def _variables(cls) -> object:
        """A part of the cache's key, because the environment selects the login."""
        return Login.capture([]).variables
