"""The process that workers join, and the files that it writes."""
