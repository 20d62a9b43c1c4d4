"""Runs the Python file that a sink's `use` names, as a module of its own.

The file's folder is not added to `sys.path`, and nothing is written there. Each version runs once in a process,
under a name that hides no other module. So a reload gets the new code, while running sinks keep the old.
"""

import codecs
import hashlib
import os
import sys
import traceback
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.config.files.code_files import CodeFile, CodeFileError

MODULE_PREFIX = "smtpmesh_sink_"


def load_class(file: CodeFile) -> object:
    """Return what a file defines under the name of the class. Raises CodeFileError."""
    module = _load_module(file.path, file.read())
    if hasattr(module, file.class_name):
        return getattr(module, file.class_name)
    classes = (value for value in vars(module).values() if isinstance(value, type))
    own = ", ".join(value.__name__ for value in classes if value.__module__ == module.__name__)
    mistake = f"has no class {file.class_name}" if file.class_name else "must be followed by a colon and a class"
    raise CodeFileError(f"{file.path} {mistake}; its classes are: {own or 'none'}")


def describe_sink_error(error: BaseException) -> str:
    """Return the text of an exception in a sink's code. For a sink in a file, it begins with the file and the line."""
    text = describe_error(error)
    place = _find_place(error)
    return f"{place}: {text}" if place else text


def _find_place(error: BaseException) -> str:
    """Return the innermost line of a sink's file in the traceback, or an empty string."""
    places = [
        f"{frame.f_code.co_filename}, line {line}"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if frame.f_globals.get("__name__", "").startswith(MODULE_PREFIX)
        and frame.f_code.co_filename == frame.f_globals.get("__file__")  # not code that a dataclass has generated
    ]
    return places[-1] if places else ""


def _load_module(path: str, source: bytes) -> ModuleType:
    if source.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise CodeFileError(f"{path} is saved as UTF-16; save it as UTF-8")
    digest = hashlib.sha256(os.fsencode(os.path.abspath(path)) + b"\0" + source).hexdigest()
    name = f"{MODULE_PREFIX}{digest[:16]}"
    if name in sys.modules:
        return sys.modules[name]
    # Tracebacks need a loader. It does not run the code, because it would read the file again and write a cache.
    module = module_from_spec(ModuleSpec(name, SourceFileLoader(name, path), origin=path))
    module.__file__ = path
    sys.modules[name] = module  # dataclasses and annotations look the module up while it runs
    try:
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    except (Exception, SystemExit) as error:
        del sys.modules[name]
        raise CodeFileError(_describe_failure(path, error)) from None
    return module


def _describe_failure(path: str, error: BaseException) -> str:
    """Say what went wrong in a file, and in which line."""
    text = describe_sink_error(error)
    if isinstance(error, ModuleNotFoundError) and os.path.exists(Path(path).parent / f"{error.name}.py"):
        text += "; files beside a sink are not imported, so keep the code in one file, or install a package"
    if _find_place(error):
        return text
    if isinstance(error, SyntaxError):
        return f"{path}, line {error.lineno or 1}: {error.msg}"
    return f"{path}: {text}"
