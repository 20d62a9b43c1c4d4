"""The failures of a simulated mesh: scripted ones, random schedules, and the invariants that hold under all."""
