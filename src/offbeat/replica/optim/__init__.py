"""The optimizer of a script as the descent rule of a method."""
