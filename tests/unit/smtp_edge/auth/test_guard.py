"""Guessing passwords: who is not listened to, and who still is."""

import itertools

from smtp_edge.auth.guard import HOUR_S, NAMES_MAX, REPEATS_PER_MINUTE, Guard, Rates

GUESSES = itertools.count()


def fail(guard: Guard, user: str, client: str, count: int, now: float = 0) -> None:
    for _ in range(count):
        guard.record_failure(user, f"guess {next(GUESSES)}", client, now)


def test_a_client_that_guesses_is_not_listened_to_for_anybody() -> None:
    guard = Guard(per_client=3, per_user=100)
    fail(guard, "sue", "a", 2)
    assert not guard.find_block("sue", "a", 0)
    fail(guard, "bob", "a", 1)
    assert guard.find_block("sue", "a", 0)
    assert guard.find_block("anna", "a", 0)
    assert not guard.find_block("sue", "b", 0)


def test_failures_are_forgotten_within_an_hour() -> None:
    guard = Guard(per_client=3, per_user=100)
    fail(guard, "sue", "a", 3)
    assert guard.find_block("sue", "a", HOUR_S / 3 - 1)
    assert not guard.find_block("sue", "a", HOUR_S / 3 + 1)
    fail(guard, "sue", "a", 1000, HOUR_S)
    assert not guard.find_block("sue", "a", 2 * HOUR_S + 1)


def test_a_user_who_is_guessed_at_from_many_places_still_logs_in_where_he_was() -> None:
    guard = Guard(per_client=3, per_user=5)
    guard.record_success("sue", "right", "home", 0)
    for number in range(10):
        fail(guard, "sue", f"stranger {number}", 1)
    assert guard.find_block("sue", "new", 0)
    assert not guard.find_block("sue", "home", 0)
    assert not guard.find_block("bob", "new", 0)


def test_his_own_slips_at_home_do_not_lock_him_out_elsewhere() -> None:
    guard = Guard(per_client=100, per_user=5)
    guard.record_success("sue", "right", "home", 0)
    fail(guard, "sue", "home", 20)
    assert not guard.find_block("sue", "new", 0)


def test_places_are_forgotten_after_a_month() -> None:
    guard = Guard(per_client=100, per_user=1)
    guard.record_success("sue", "right", "home", 0)
    fail(guard, "sue", "stranger", 1, 31 * 86400)
    assert guard.find_block("sue", "home", 31 * 86400)


def test_a_limit_of_zero_blocks_nobody() -> None:
    guard = Guard(per_client=0, per_user=0)
    fail(guard, "sue", "a", 1000)
    assert not guard.find_block("sue", "a", 0)


def test_names_that_strangers_invent_do_not_grow_the_memory() -> None:
    failures = Rates(3)
    for number in range(NAMES_MAX + 5):
        failures.add(str(number), 0)
    assert len(failures._levels) == NAMES_MAX


def test_the_same_wrong_password_counts_once() -> None:
    guard = Guard(per_client=2, per_user=2)
    for _ in range(100):
        guard.record_failure("shop", "old", "nat", 0)
    assert not guard.find_block("shop", "nat", 0)
    guard.record_failure("billing", "old", "nat", 0)  # one password for many names is a guess for each
    assert guard.find_block("anna", "nat", 0) == "limits.auth_failures_per_client"


def test_a_known_user_stays_admitted_beside_a_guesser_but_cannot_be_guessed_at_freely() -> None:
    guard = Guard(per_client=30, per_user=100)
    guard.record_success("billing", "right", "nat", 0)
    fail(guard, "admin", "nat", 30)
    assert not guard.find_block("billing", "nat", 0)
    fail(guard, "billing", "nat", 2)
    assert guard.find_block("billing", "nat", 0)


def test_a_repeated_password_is_checked_again_but_not_without_bound() -> None:
    guard = Guard(per_client=30, per_user=100)
    guard.record_failure("shop", "old", "nat", 0)
    assert sum(guard.needs_check("shop", "old", "nat", 0) for _ in range(100)) == REPEATS_PER_MINUTE
    assert guard.needs_check("shop", "new", "nat", 0)
    assert guard.needs_check("shop", "old", "nat", 7)


def test_a_stranger_does_not_use_up_the_repeats_of_a_known_user_and_gets_none_for_more_names() -> None:
    guard = Guard(per_client=30, per_user=100)
    guard.record_success("shop", "right", "nat", 0)
    for user in ("shop", "admin", "root"):
        guard.record_failure(user, "old", "nat", 0)
    for _ in range(REPEATS_PER_MINUTE):
        assert guard.needs_check("admin", "old", "nat", 0)
    assert [guard.needs_check(user, "old", "nat", 0) for user in ("shop", "root")] == [True, False]


def test_events_beyond_the_limit_count_as_one_more() -> None:
    failures = Rates(3)
    for _ in range(10):
        failures.add("a", 0)
    assert failures.count("a", 0) == 4
