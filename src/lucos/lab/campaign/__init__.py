"""Fault campaigns on real hosts and guests: inject a seeded sequence of faults, and check for losses."""

from lucos.lab.campaign.campaign import Campaign, run_campaign, run_on
from lucos.lab.campaign.report import Report
from lucos.lab.campaign.testbed import Ground

__all__ = ["Campaign", "Ground", "Report", "run_campaign", "run_on"]
