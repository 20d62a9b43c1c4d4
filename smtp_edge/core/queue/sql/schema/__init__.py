"""The tables of the queue, the conversion between values and rows, and the counts of rows that are kept in memory."""
