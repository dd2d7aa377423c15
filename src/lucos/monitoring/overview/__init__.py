"""The data of the page: one survey for all who look, and the history of loads."""
