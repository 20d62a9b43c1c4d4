"""The growing wait between two tests of a host."""

from router.pause import Pause


def test_a_pause_doubles_from_its_first_length_up_to_its_longest() -> None:
    pause, ends = Pause(), []
    for _ in range(4):
        pause.double(now=100, first_s=5, longest_s=30)
        ends.append(pause.until)
    assert ends == [105, 110, 120, 130]
    assert (pause.is_over(now=129), pause.is_over(now=130)) == (False, True)


def test_a_pause_keeps_its_length_when_it_is_repeated_or_ended_early() -> None:
    pause = Pause(length_s=8, until=8)
    pause.repeat(now=10)
    assert pause.until == 18
    pause.end(now=11)
    assert pause.is_over(now=11)
    pause.double(now=11, first_s=1, longest_s=60)
    assert pause.until == 27
