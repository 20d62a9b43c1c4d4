"""Formats a bandwidth for the router's reasons and for the commands, which must not import the rest of it."""


def format_bit_rate(bytes_per_s: float) -> str:
    """Format bytes a second as lines are sold: `640 kbit/s`, `2.0 Mbit/s`, `120 Mbit/s`."""
    megabits = bytes_per_s * 8 / 1e6
    if megabits < 1:
        return f"{megabits * 1000:.0f} kbit/s"
    return f"{megabits:.1f} Mbit/s" if megabits < 10 else f"{megabits:.0f} Mbit/s"
