"""Studies: the claims of papers, checked by new runs on small tasks. Only a few compare with published numbers.

`STUDIES` has them by name. `Study.grids` are the runs that a study needs, and `Results` stores those that are
done. The study makes a table and a picture of all results. The five papers have a `PaperStudy` each, which
also tunes its methods and computes verdicts. Two `CurveStudy` show all five: on CIFAR-10, and as an illustration.
"""

from .auto import AutoStudy
from .cifar import CifarStudy, DanaOnCifar, JinOnCifar
from .contention import Contention
from .dana import Dana
from .gap_aware import GapAwareStudy
from .gem import Gem
from .gem_figures import GemFigures
from .illustration import Illustration
from .jin import JinStudy
from .results import Results
from .slowmo import SlowMoStudy
from .sparse import Sparse
from .study import Finding, Published, Scale, Study, texts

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
