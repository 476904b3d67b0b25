"""`CannotCut`, the splitter's error. It offers a caller of `fit` one more remedy than a program under --split."""

from typing import override

from pipeline.errors import UserError, shorten_message


class CannotCut(UserError):
    """A model cannot run in stages.

    >>> str(CannotCut("Net cannot be checked", "draw random numbers with torch", "give check=False"))
    'Net cannot be checked; draw random numbers with torch, or give check=False'

    Args:
        general_remedy: what any user can do.
        alternative: what only a caller of heturun's functions can do.
    """

    def __init__(self, problem: str, general_remedy: str, alternative: str) -> None:
        super().__init__(problem, general_remedy, alternative)
        self.problem = shorten_message(problem)
        self.general_remedy = general_remedy
        self.remedy = f"{general_remedy}, or {alternative}"

    @override
    def __str__(self) -> str:
        return shorten_message(f"{self.problem}; {self.remedy}")
