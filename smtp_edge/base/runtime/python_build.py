"""Detects a Python interpreter that was built without optimisation, so that the node can warn that it is slow."""

import re
import sysconfig

NOT_OPTIMISED = "this Python was built without optimisation and is slower than others: see `smtpmesh docs install`"
_PYENV = re.compile(r"--prefix=[^' ]*/\.?pyenv/versions/")


def is_slow_build(options: str, flags: str) -> bool:
    """Return True if the `configure` options and compiler flags show for certain that the build is not optimised.

    Debian optimises without `--enable-optimizations`, and others may too. pyenv does so only with that option.
    """
    levels = re.findall(r"(?<!\S)-O\S*", flags)
    if "--with-pydebug" in options or levels[-1:] == ["-O0"]:
        return True
    return "--enable-optimizations" not in options and _PYENV.search(options) is not None


def has_slow_python() -> bool:
    """Return True if the running interpreter was certainly built without optimisation."""
    options, flags = sysconfig.get_config_vars("CONFIG_ARGS", "PY_CFLAGS")
    return is_slow_build(str(options or ""), str(flags or ""))
