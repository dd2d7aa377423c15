"""Lets the tests in the folders below import the exhaustive reference and the random problems."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--loss-clusters", type=int, default=150, help="how many clusters lose each of their hosts"
    )
