"""Messages a second from counters."""

from smtp_edge.admin.client.rates import Key, Rates

KEY = Key("mx1", "default", "host:a", "accepted")


def test_rates_are_means_of_the_last_seconds() -> None:
    rates = Rates()
    for at, count in ((0.0, 1000), (2.0, 1020), (4.0, 1060)):
        rates.record(at, {"mx1": {KEY: count}})
    assert rates.read() == {KEY: 15.0}
    for at in (6.0, 8.0, 10.0, 12.0, 14.0):
        rates.record(at, {"mx1": {KEY: 1060}})
    assert rates.read() == {}


def test_a_relay_that_started_again_counts_from_nothing() -> None:
    rates = Rates()
    rates.record(0.0, {"mx1": {KEY: 500}})
    rates.record(2.0, {"mx1": {KEY: 10}})
    assert rates.read() == {KEY: 5.0}


def test_a_node_that_returns_does_not_change_the_rates_of_the_others():
    other = KEY._replace(relay="mx2")
    rates = Rates()
    for at in range(0, 64, 2):
        rates.record(at, {"mx1": {KEY: 5 * at}} | ({} if 0 < at < 60 else {"mx2": {other: 3 * at}}))
    assert rates.read() == {KEY: 5.0, other: 3.0}
