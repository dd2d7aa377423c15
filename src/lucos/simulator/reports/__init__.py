"""Reports of finished runs: HTML pages, plots, comparisons and replays."""
