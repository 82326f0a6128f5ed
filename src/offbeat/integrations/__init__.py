"""Workers from the training loops of other libraries. Scripts import each library's package or module directly."""
