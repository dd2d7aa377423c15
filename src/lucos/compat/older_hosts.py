"""The former name of the controller that watches for hosts of 0.2.0."""

from lucos.control.outdated_hosts import ReleaseWatcher

UpgradeTracker = ReleaseWatcher
