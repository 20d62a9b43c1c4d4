"""Measures the line of one link from the progress of its uploads, and says whether it has room for a message.

An upload *is queueing* if its packets are in the network for longer than TCP's slow start explains. The *bandwidth* is
what passes while some upload is queueing. Until then it is unknown, so a distant or a slowly reading host is not taken
for a narrow line.

    the bandwidth is   a message may begin while the unsent bytes ahead of it are at most
    known              what the line carries in its target delay
    unknown            what the line has been seen to carry in that time, or else a first allowance

A host may limit each connection's rate, and so does a network that loses packets. So a full line now and then gets
twice as many uploads, and keeps them if they add bytes.

A bandwidth may be that of a bad moment, and a line that large mail avoids gets no new sample. So an idle line counts as
unknown after a while, which gets it a message as a test. That while is short after a dip, and grows with each test.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from router.decay import decay
from router.decision import Hop
from router.uploads import SIZE_CLASS_COUNT, UPLOAD_BYTES_MIN, LineLoad, Progress, Upload, classify_size, fits

TARGET_DELAY_S = 1.0
"""A line is full while its unsent bytes need longer than `TARGET_DELAY_S + TARGET_ROUND_TRIPS * round trip`.

With a higher value, more mail is caught on a narrow line, and reaches the next node later.
"""
TARGET_ROUND_TRIPS = 10
"""A message on a new connection needs about this many round trips, during which the line must have other work."""
FIRST_BYTES = 500_000
"""The first allowance is `FIRST_BYTES + FIRST_BYTES_PER_S * round trip`. With more, a narrow line catches more mail."""
FIRST_BYTES_PER_S = 25_000_000
"""A long line shows its bandwidth only after seconds, and until then gets what 200 Mbit/s hold in a round trip."""
QUEUEING_MIN_S = 0.05
"""An upload counts as queueing at the earliest after this time, which covers delayed acknowledgements."""
STOPPED_DELAYS = 3
"""An upload without progress for this many target delays is left to the hang detectors, and delays no other mail."""

FIRST_SAMPLE_S = 0.5
"""A first bandwidth needs uploads that queue for this long. With less, a lost packet passes for a narrow line."""
SAMPLE_S = 1.0
"""The length of each further sample."""
SAMPLE_WEIGHT = 0.5
"""The weight of a new sample in the bandwidth."""
QUEUEING_SHARE_MIN = 0.8
"""A sample counts if uploads have been queueing for this share of its time."""
WIDER_FACTOR = 2.5
"""The bandwidth is unknown again if this many times as much passes. Acknowledgements come in lumps after a loss."""
BANDWIDTH_KEPT_S = 600.0
"""A bandwidth is forgotten this long after its last sample."""
DIP_S = 5.0
"""A line is tested this long after a dip. With more, it stays unused for longer."""
DIP_SHARE = 1 / 4
"""A bandwidth below this share of the earlier one is a dip. With more, acknowledgements in lumps make one appear."""
TRUSTED_FACTOR = 12
"""Any other result makes that time so many times as long. With less, more mail tests a line that stays narrow."""
MOVING_S = 2.0
"""A line counts as moving for this long after a queueing upload has made progress."""
JUST_MOVED_S = 0.4
"""The same time for decisions that must follow the end of an upload, or a cut, at once."""

TRIAL_GAIN_MIN = 0.75
"""More connections add bytes if each keeps this share of the rate that each had before."""
TRIAL_PAUSE_S = 60.0
"""The pause after more uploads have last added none. With less, more large messages share a narrow line."""
PROXY_ROUND_TRIP_S = 0.002
"""A host with a shorter round trip may be a proxy, which acknowledges data at once and has the real line behind it."""
HIDDEN_BYTES_PER_S = 50_000
"""Such a line is taken to carry this much. With a lower value, large mail waits longer at a near host that hangs."""
HIDDEN_MAX_S = 300.0
FULL_GAP_S = 10.0
"""A line that is found full again within this time has stayed full."""
FULL_LONG_S = 40.0
"""Operators are told of a line that has stayed full for this long. With less, they hear of short bursts."""
THROUGHPUT_TAU_S = 4.0
"""The time constant of the bytes a second that a link has lately carried."""


@dataclass(slots=True)
class Sample:
    """What a line has done since its last measurement."""

    duration_s: float = 0.0
    passed_bytes: int = 0
    queueing_s: float = 0.0
    """For how long any upload has been queueing."""
    upload_s: float = 0.0
    """The sum of the times for which each upload has been queueing."""


@dataclass(slots=True)
class Parallelism:
    """Finds out how many simultaneous uploads add bytes on a full line."""

    useful_count: int = 1
    _each_bytes_per_s: float = 0.0
    """The rate of one upload among `useful_count`; 0 until it is measured."""
    _trial_at: float = -math.inf

    def count_allowed(self, now: float) -> int:
        """Return how many uploads may run, however full the line is."""
        is_trial = self._each_bytes_per_s > 0 and now >= self._trial_at
        return 2 * self.useful_count if is_trial else self.useful_count

    def observe(self, upload_count: float, bytes_per_s: float, now: float) -> None:
        """Record the rate of the whole line while so many uploads have been queueing on average."""
        each_bytes_per_s = bytes_per_s / upload_count
        ratio = upload_count / self.useful_count
        if ratio < 1.25:
            self._each_bytes_per_s = each_bytes_per_s
        elif ratio > 1.75 and self._each_bytes_per_s:
            if each_bytes_per_s < TRIAL_GAIN_MIN * self._each_bytes_per_s:
                self._trial_at = now + TRIAL_PAUSE_S
            elif now >= self._trial_at:
                self.useful_count = round(upload_count)
                self._each_bytes_per_s = each_bytes_per_s


@dataclass(slots=True)
class Line:
    """The running uploads of one link, and what they have shown about its line."""

    uploads: dict[Upload, int] = field(default_factory=dict)
    """The uploads whose attempts have not ended, each with the bytes that wait for the line."""
    bandwidth: float = 0.0
    """The bytes a second that the line carries when it is full; 0 if that is not known."""
    measured_at: float = -math.inf
    """When the line was last seen to be full for a whole sample."""
    moved_at: float = -math.inf
    """When a queueing upload last made progress."""
    round_trip_s: float = math.inf
    """The shortest round trip that has been seen."""
    bandwidth_alone: float = 0.0
    """The bandwidth when no other smart host's line was last in use; 0 if that is not known."""
    shares_uplink_with: frozenset[Hop] = frozenset()
    """The smart hosts whose uploads take their bytes from this line, because they lie behind the same uplink."""
    shares_uplink_until: float = -math.inf
    """When the shared uplink is forgotten, because the line may have become narrower for another reason."""
    carried_bytes: int = 0
    """The mail data that has passed since the link was created."""

    _waiting_bytes: list[int] = field(default_factory=lambda: [0] * SIZE_CLASS_COUNT)
    """The sum of the bytes in `uploads` for each size class."""
    _proven_bytes_per_s: float = 0.0
    """The highest rate that has been seen while the bandwidth was unknown."""
    _trusted_s: float = DIP_S
    """For how long after `measured_at` the line needs no test."""
    _peak_bytes_per_s: float = 0.0
    """The highest bandwidth since just before the last test."""
    _full_since: float = math.inf
    _full_at: float = -math.inf
    """When the line was last found full, of mail or of other traffic."""
    _is_slow: bool = False
    """Whether the last report had an upload that is queueing or is read slowly."""
    _is_read_slowly: bool = False
    _parallelism: Parallelism = field(default_factory=Parallelism)
    _sample: Sample = field(default_factory=Sample)
    _observed_at: float = 0.0
    _observed_bytes: int = 0
    """The value of `carried_bytes` at `_observed_at`."""
    _throughput: float = 0.0
    _throughput_at: float = 0.0

    # -- what the router asks ------------------------------------------------------------------------------------------

    @property
    def target_delay_s(self) -> float:
        """For how long the line should have work."""
        return TARGET_DELAY_S + TARGET_ROUND_TRIPS * self._known_round_trip_s

    @property
    def allowance_bytes(self) -> float:
        """How many unsent bytes may be ahead of a message that begins."""
        if self.bandwidth:
            return self.target_delay_s * self.bandwidth
        if self._is_read_slowly:  # the host limits the uploads, as the congestion window finds out
            return math.inf
        first_bytes = FIRST_BYTES + FIRST_BYTES_PER_S * self._known_round_trip_s
        return max(first_bytes, self.target_delay_s * self._proven_bytes_per_s)

    @property
    def waiting_bytes(self) -> int:
        """The unsent bytes that wait for the line."""
        return sum(self._waiting_bytes)

    @property
    def treats_sizes_apart(self) -> bool:
        """Whether a message may get a place on the link now that a larger one would not get."""
        return bool(self.uploads) and (bool(self.bandwidth) or self._is_slow or self._is_over_allowance)

    def is_moving(self, now: float, within_s: float = MOVING_S) -> bool:
        """Return True if the line is full, and its uploads have made progress within this time."""
        return now - self.moved_at < within_s

    def has_stayed_full(self, now: float) -> bool:
        """Return True if mail or other traffic has filled the line for longer than a burst lasts, and still does."""
        return now - self._full_at < FULL_GAP_S and self._full_at - self._full_since >= FULL_LONG_S

    def has_room(self, size_bytes: int, now: float, *, may_try_more: bool) -> bool:
        """Return True if a message may begin. Without `may_try_more`, it gets no place as a further connection."""
        if not self._is_over_allowance:
            return True
        spare_count = self._count_spare(now) if may_try_more else 0
        return fits(size_bytes, self._waiting_bytes, self.allowance_bytes, spare_count)

    def count_overtaken(self, size_bytes: float) -> int:
        """Return how many uploads of larger size classes are slow, and have unsent bytes."""
        if not (self.bandwidth or self._is_slow):
            return 0
        size_class = classify_size(size_bytes)
        return sum(upload.size_class > size_class and upload.unsent_bytes > 0 for upload in self.uploads)

    def describe_load(self, now: float) -> LineLoad | None:
        """Return the bandwidth with the bytes that wait for it, or None if it is not known or its test is due."""
        if not self.bandwidth or (self._is_test_due(now) and not self.uploads):
            return None
        return LineLoad(self.bandwidth, tuple(self._waiting_bytes), self._count_spare(now))

    def estimate_hidden_s(self, upload: Upload) -> float:
        """Return for how long an upload that seems to have passed may still be on a line behind a proxy."""
        if self.bandwidth or self.round_trip_s > PROXY_ROUND_TRIP_S:
            return 0.0
        return min(HIDDEN_MAX_S, upload.concurrent_bytes / HIDDEN_BYTES_PER_S)

    def estimate_throughput(self, now: float) -> float:
        """Return the bytes of mail a second that the link has lately carried."""
        return self._throughput * decay(now - self._throughput_at, THROUGHPUT_TAU_S)

    # -- what it is told -----------------------------------------------------------------------------------------------

    def begin(self, size_bytes: int, now: float) -> Upload:
        """Record that the attempt of a message begins which has at least `UPLOAD_BYTES_MIN`."""
        if not self.uploads:
            self._observed_at = now
            self._observed_bytes = self.carried_bytes
        upload = Upload(size_bytes, classify_size(size_bytes), unsent_bytes=size_bytes, moved_at=now)
        self.uploads[upload] = size_bytes
        self._waiting_bytes[upload.size_class] += size_bytes
        total_bytes = sum(running.size_bytes for running in self.uploads)
        for running in self.uploads:
            running.concurrent_bytes = max(running.concurrent_bytes, total_bytes)
        return upload

    def end(self, upload: Upload, now: float, *, is_accepted: bool) -> None:
        """Record that the attempt of an upload has ended."""
        if is_accepted:
            self.note_carried(upload.unsent_bytes, now)
        self._waiting_bytes[upload.size_class] -= self.uploads.pop(upload)
        if not self.uploads:
            self._measure(0, now)

    def note_full(self, now: float) -> None:
        """Record that packets queue on the line."""
        if now - self._full_at >= FULL_GAP_S:
            self._full_since = now
        self._full_at = now

    def note_carried(self, size_bytes: int, now: float) -> None:
        """Count bytes that have passed."""
        self.carried_bytes += size_bytes
        self._throughput = self.estimate_throughput(now) + size_bytes / THROUGHPUT_TAU_S
        self._throughput_at = now

    def observe(self, reports: Mapping[Upload, Progress], now: float) -> None:
        """Record the progress of the uploads. One without a report has not begun to send its mail data."""
        queueing_count = 0
        for upload in self.uploads:
            if (progress := reports.get(upload)) is not None:
                queueing_count += self._follow(upload, progress, now)
        self._is_read_slowly = any(upload.is_read_slowly and upload.unsent_bytes for upload in self.uploads)
        self._is_slow = queueing_count > 0 or self._is_read_slowly
        self._measure(queueing_count, now)
        self._waiting_bytes = [0] * SIZE_CLASS_COUNT
        for upload in self.uploads:
            self.uploads[upload] = upload.unsent_bytes if self._waits_for_line(upload, now) else 0
            self._waiting_bytes[upload.size_class] += self.uploads[upload]

    def forget(self) -> None:
        """Forget all measurements, because the link may have another line now."""
        self.forget_bandwidth()
        self._proven_bytes_per_s = 0.0

    def forget_bandwidth(self) -> None:
        self.bandwidth = 0.0
        self.bandwidth_alone = 0.0
        self.shares_uplink_until = -math.inf
        self._parallelism = Parallelism()
        self._sample = Sample()

    # -- helpers -------------------------------------------------------------------------------------------------------

    @property
    def _known_round_trip_s(self) -> float:
        return self.round_trip_s if self.round_trip_s < math.inf else 0.0

    @property
    def _is_over_allowance(self) -> bool:
        return self.waiting_bytes > self.allowance_bytes

    def _is_test_due(self, now: float) -> bool:
        return now - self.measured_at > self._trusted_s

    def _count_spare(self, now: float) -> int:
        return self._parallelism.count_allowed(now) - 1

    def _waits_for_line(self, upload: Upload, now: float) -> bool:
        return not upload.is_read_slowly and now - upload.moved_at < STOPPED_DELAYS * self.target_delay_s

    def _follow(self, upload: Upload, progress: Progress, now: float) -> bool:
        """Record the progress of one upload, and return True if it is queueing."""
        self.round_trip_s = min(self.round_trip_s, progress.round_trip_s)
        # The unsent bytes grow if the attempt begins again at another address.
        passed_bytes = max(0, upload.unsent_bytes - progress.unsent_bytes)
        upload.unsent_bytes = progress.unsent_bytes
        if progress.is_window_closed:
            upload.is_read_slowly = True
        elif self.bandwidth:  # the next node may only have been short of CPU for a moment
            upload.is_read_slowly = False
        slow_start_s = self._known_round_trip_s * (2 + math.log2(upload.size_bytes / UPLOAD_BYTES_MIN))
        is_late = progress.sending_s > QUEUEING_MIN_S + slow_start_s
        is_queueing = progress.is_in_network and is_late and not upload.is_read_slowly
        if passed_bytes:
            upload.moved_at = now
            self.note_carried(passed_bytes, now)
            if is_queueing:
                self.moved_at = now
        return is_queueing

    def _measure(self, queueing_count: int, now: float) -> None:
        """Add the time since the last call to the sample, and conclude what the sample shows."""
        duration_s = now - self._observed_at
        passed_bytes = self.carried_bytes - self._observed_bytes
        self._observed_at = now
        self._observed_bytes = self.carried_bytes
        sample = self._sample
        sample.duration_s += duration_s
        sample.passed_bytes += passed_bytes
        sample.queueing_s += duration_s if queueing_count else 0.0
        sample.upload_s += duration_s * queueing_count
        if self.bandwidth:
            self._revise_bandwidth(sample, now, is_queueing=queueing_count > 0)
            return
        self._proven_bytes_per_s = max(self._proven_bytes_per_s, passed_bytes / max(duration_s, QUEUEING_MIN_S))
        if not queueing_count:
            self._sample = Sample()
        elif sample.duration_s >= FIRST_SAMPLE_S:
            self._conclude(sample, now)

    def _revise_bandwidth(self, sample: Sample, now: float, *, is_queueing: bool) -> None:
        bytes_per_s = sample.passed_bytes / max(SAMPLE_S, sample.duration_s)
        if bytes_per_s > WIDER_FACTOR * self.bandwidth and not is_queueing:
            self.forget_bandwidth()
            self._proven_bytes_per_s = bytes_per_s
        elif sample.duration_s >= SAMPLE_S:
            self._conclude(sample, now)

    def _conclude(self, sample: Sample, now: float) -> None:
        """Begin a new sample, and take the rate of the last one as the bandwidth if the line was full and alive."""
        self._sample = Sample()
        if not sample.passed_bytes or sample.queueing_s < QUEUEING_SHARE_MIN * sample.duration_s:
            return
        bytes_per_s = sample.passed_bytes / sample.duration_s
        if self._is_test_due(now):
            self._peak_bytes_per_s = self._proven_bytes_per_s
            self._trusted_s = min(BANDWIDTH_KEPT_S, TRUSTED_FACTOR * self._trusted_s)
        self.bandwidth += (bytes_per_s - self.bandwidth) * (SAMPLE_WEIGHT if self.bandwidth else 1.0)
        self._peak_bytes_per_s = max(self._peak_bytes_per_s, self.bandwidth)
        if self.bandwidth < DIP_SHARE * self._peak_bytes_per_s:
            self._trusted_s = DIP_S
        self._proven_bytes_per_s = self.bandwidth
        self.measured_at = now
        self.note_full(now)
        self._parallelism.observe(sample.upload_s / sample.queueing_s, bytes_per_s, now)
