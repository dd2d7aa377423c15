"""What a run writes: its figures, traces and transcript."""
