"""The names and signatures of the last release still hold.

`python test_released_api.py >released/VERSION.json` records the installed package. Do so only at a release.
"""

import dataclasses
import inspect
import json
from pathlib import Path

import pytest

import kfs

RECORDS = sorted(Path(__file__).with_name("released").glob("*.json"))
PROTOCOL_METHODS = ("__init__", "__enter__", "__exit__", "__next__")


def parameters(function):
    """As `name`, `name=default`, `*name` or `**name`. A leading `/` or `:` means only by position or by keyword."""
    prefixes = {"POSITIONAL_ONLY": "/", "KEYWORD_ONLY": ":", "VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}
    described = []
    for parameter in inspect.signature(function).parameters.values():
        default = parameter.default
        is_plain = isinstance(default, str | int | None)
        suffix = "" if default is parameter.empty else f"={default!r}" if is_plain else "=..."
        described.append(prefixes.get(parameter.kind.name, "") + parameter.name + suffix)
    return described


def bases(cls):
    return [base.__name__ for base in cls.__mro__[1:] if not base.__name__.startswith("_")]


def fields(cls):
    names = [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    return names + sorted(getattr(cls, "__required_keys__", []))


def record():
    api = {}
    for name in kfs.__all__:
        cls = getattr(kfs, name)
        api[f"{name} bases"], api[f"{name} fields"] = bases(cls), fields(cls)
        for member, value in vars(cls).items():
            if inspect.isfunction(value) and (not member.startswith("_") or member in PROTOCOL_METHODS):
                api[f"{name}.{member}"] = parameters(value)
    return api


@pytest.mark.parametrize("path", RECORDS, ids=lambda path: path.stem)
def test_released_calls_still_work(path):
    for item, released in json.loads(path.read_text()).items():
        name, _, member = item.replace(" ", ".").partition(".")
        assert name in kfs.__all__
        cls = getattr(kfs, name)
        if " " in item:
            assert set(released) <= set({"bases": bases, "fields": fields}[member](cls)), item
            continue
        current = parameters(getattr(cls, member))
        by_position = [parameter for parameter in released if parameter[0] not in ":*"]
        assert current[: len(by_position)] == by_position and set(released) <= set(current), item
        assert all("=" in added or added[0] == "*" for added in set(current) - set(released)), item


if __name__ == "__main__":
    print("{\n" + ",\n".join(f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in record().items()) + "\n}")
