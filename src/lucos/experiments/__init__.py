"""Experiments: deploy a fleet, do steps, measure, and repeat for each combination of parameters.

`Experiment(file).run(folder)` gives `Results`; `write_report` and `fit` take them.
See docs/how-to/experiments.md.
"""

from lucos.experiments.calibration import fit
from lucos.experiments.report import write_report
from lucos.experiments.results import Results
from lucos.experiments.runner import Experiment

__all__ = ["Experiment", "Results", "fit", "write_report"]
