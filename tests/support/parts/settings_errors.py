"""The check that a sink refuses bad settings with an explanation. A test and a fuzzer share it."""

from smtp_edge.config.settings import SinkSettings
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.sinks.engine.loading import BUILT_IN, load_sinks


def check_is_explained(section: SinkSettings) -> None:
    """Load a sink, and fail if it is refused by an accident, such as a TypeError, and not by a check."""
    try:
        load_sinks([section])
    except SinkError as error:
        cause: BaseException = error
        while isinstance(cause, SinkError) and cause.__context__:
            cause = cause.__context__
        if section.use in BUILT_IN and not isinstance(cause, SinkError | ValueError | OSError):
            raise cause from None
