"""Says that a sink has named a next hop which the node lacks, and which one it may have meant."""

import difflib
from functools import lru_cache


@lru_cache(maxsize=256)  # each waiting message asks again
def describe_unknown_hop(hop_id: str, known: tuple[str, ...]) -> str:
    """Return the sentence for a hop id that is not among the `known` ones of smart hosts and peers."""
    text = f"{hop_id} is not known here"
    kind, _, name = hop_id.lower().rpartition(":")
    by_name = {hop.partition(":")[2].lower(): hop for hop in known}
    if nearest := difflib.get_close_matches(name.strip(), by_name, n=1):
        return f"{text}; did you mean {by_name[nearest[0]]}?"
    return text if kind == "host" else f"{text}; a hop is host:NAME, peer:NODE_ID or mx:DOMAIN"
