"""What is made of finished runs: pages, plots, comparisons and replays."""
