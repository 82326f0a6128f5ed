"""Studies that check the claims of papers by new runs on small tasks. Only a few compare with published numbers.

`STUDIES` has them by name. A `Study` lists the runs that it needs, and makes a table and a picture of their results.
`Results` stores the runs that are done. Each of the five papers has a `PaperStudy`, which also tunes its methods and
computes verdicts. Two `CurveStudy` classes show learning curves for all five: on CIFAR-10, and as a quick illustration.
"""

from .auto import AutoStudy
from .cifar import CifarStudy, DanaOnCifar, JinOnCifar
from .dana import Dana
from .gap_aware import GapAwareStudy
from .gem import Gem, GemFigures
from .illustration import Illustration
from .jin import Contention, JinStudy
from .slowmo import SlowMoStudy
from .sparse import Sparse
from .study import Finding, Published, Results, Scale, Study, texts

STUDIES: dict[str, Study] = {
    study.name: study
    for study in (
        Illustration(),
        Dana(),
        GapAwareStudy(),
        Gem(),
        SlowMoStudy(),
        JinStudy(),
        CifarStudy(),
        DanaOnCifar(),
        JinOnCifar(),
        GemFigures(),
        Contention(),
        Sparse(),
        AutoStudy(),
    )
}
"""The studies by their name on the command line."""

__all__ = ["STUDIES", "Finding", "Published", "Results", "Scale", "Study", "texts"]
