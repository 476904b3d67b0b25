"""The launcher's store of what the workers' trials have found out; see `pipeline/replan/findings.py`."""

from collections.abc import Callable, Mapping

from heturun.launch.events import JobEvent, Published
from pipeline.cluster.launcher_client import EARLIER_FINDING, FINDING

MAX_CHARACTERS = 256 << 10  # limit on all findings together, since every change of the job's record goes to all hosts


class Findings:
    """The findings' texts by key, the newest last. The launcher does not interpret them."""

    def __init__(self, stored: Mapping[str, str]) -> None:
        self._texts = {str(key): str(text) for key, text in dict(stored).items()}

    def observe(self, event: JobEvent) -> bool:
        """Store the finding that an event publishes, evicting the oldest if necessary; return whether it is new."""
        if not isinstance(event, Published) or not event.key.startswith(FINDING):
            return False
        key = event.key.removeprefix(FINDING)
        if key in self._texts or len(key) + len(event.value) > MAX_CHARACTERS:
            return False
        self._texts[key] = event.value
        while sum(len(key) + len(text) for key, text in self._texts.items()) > MAX_CHARACTERS:
            del self._texts[next(iter(self._texts))]
        return True

    def offer(self, publish: Callable[[str, str], None]) -> None:
        """Publish all findings to an attempt before it starts, so that what it reuses does not depend on timing."""
        for key, text in self._texts.items():
            publish(EARLIER_FINDING + key, text)

    def to_values(self) -> dict[str, str]:
        return dict(self._texts)
