"""The settings that autonomous sites share: a log of signed changes, which the primary cell orders."""
