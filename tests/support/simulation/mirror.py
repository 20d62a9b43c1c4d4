"""A client that reads the routing table once, and then knows only the events."""

ALL_MAIL = ""


def read_states(table):
    """Return the states in an answer to GetRoutes, by route and hop."""
    states = {(route.class_id, hop.hop): hop.state for route in table.routes for hop in route.next_hops}
    return states | {(ALL_MAIL, host.hop): host.state for host in table.hosts}


class Mirror:
    def __init__(self, table):
        self.states = read_states(table)
        self.changes = []

    def apply(self, event):
        assert not event.lost
        change = event.change
        self.changes.append(change)
        overall = [ALL_MAIL] if change.overall and change.hop.startswith("host:") else []
        for route in (*change.routes, *overall):
            self.states[route, change.hop] = change.after
            if not change.after:
                del self.states[route, change.hop]
