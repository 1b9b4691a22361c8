"""Runs commands until they succeed, and knows no remedy but the advice that they print."""

import re
import shlex
from collections.abc import Callable
from enum import IntEnum
from weakref import WeakKeyDictionary

from support.lifecycle.sites import Kill, LifecycleError, Site, discard_draft

MAX_ATTEMPTS = 5
_COMMANDS_THAT_ASK = ("apply", "storage restore", "erase", "sql", "dead-letters redrive")
# They would only show a passing fault of a server, or start other servers. So the operator tries again instead.
_DIAGNOSES = ("status", "doctor", "init --rights show", "up")
_QUOTED_COMMAND = re.compile(r"`fluvial ([^`]+)`")
_WAY_BACK = re.compile(r"To undo this.*: fluvial (.+)")
_ADVISED_OPTION = re.compile(r"--max-attempts \d+")
_UNFINISHED_COMMAND = re.compile(r"^`fluvial [^`]+` is not finished: its next step", re.MULTILINE)
_REPETITION = re.compile(r"\b(again|repeat)\b")


class Consent(IntEnum):
    """What the model expects a command to cost."""

    NOTHING = 0
    #: The plan may say LOSES.
    LOSSES = 1
    #: Records are gone, so the plan may also say NEEDS.
    INCOMPLETE = 2


_CONSENTS_OF_RUNS: WeakKeyDictionary[Site, list[Consent]] = WeakKeyDictionary()


class Operator:
    """Runs the commands of one step. The first one that is not refused may be killed."""

    def __init__(self, site: Site, send_traffic: Callable[[], None], kill: Kill | None = None) -> None:
        self._site = site
        self._send_traffic = send_traffic
        self._kill = kill
        #: What all commands have printed.
        self.output = ""

    def find_way_back(self) -> str | None:
        """Return the first undo that was printed. A repeated command can only return to the middle of the change."""
        found = _WAY_BACK.search(self.output)
        return found and found[1]

    def run(self, command: str, consent: Consent = Consent.NOTHING) -> None:
        """Return when a command has succeeded, or one that it has advised in its place."""
        consents = _CONSENTS_OF_RUNS.setdefault(self._site, [])
        consents.append(consent)
        try:
            self._follow_advice(command, consent)
        finally:
            consents.remove(consent)

    def _follow_advice(self, command: str, consent: Consent) -> None:
        waiting = [command]
        for _ in range(MAX_ATTEMPTS):
            command = waiting.pop(0)
            consent_of_any_run = max(_CONSENTS_OF_RUNS[self._site])
            if command.startswith(("apply", "plan")) or "--snapshot " in command:  # these take the file as it is
                discard_draft(self._site.folder)
            outcome = self._site.run_fluvial(_complete_arguments(command), self._kill, self._send_traffic)
            if not outcome.exit_code:
                self._kill = None
            self.output += outcome.output
            # `apply` may finish the interrupted command of an overlapping step, and then prints the plan of that one.
            finishes_command = command == "apply" and _UNFINISHED_COMMAND.search(outcome.output)
            _require_consent(command, outcome.output, consent_of_any_run if finishes_command else consent)
            if outcome.exit_code is None:
                waiting.insert(0, command)
            elif outcome.exit_code:
                waiting[:0] = _read_remedy(command, outcome.output, consent)
                self._site.wait_for_servers()
            if not waiting:
                return
        raise LifecycleError(f"the advice does not lead to an end:\n{outcome.output}")


def _complete_arguments(command: str) -> list[str]:
    arguments = shlex.split(command)
    return [*arguments, "--yes"] if command.startswith(_COMMANDS_THAT_ASK) and "--yes" not in arguments else arguments


def _require_consent(command: str, output: str, consent: Consent) -> None:
    for label, needed_consent in (("NEEDS", Consent.INCOMPLETE), ("LOSES", Consent.LOSSES)):
        if consent < needed_consent and re.search(rf"^  {label} +(?! |the warning)", output, re.MULTILINE):
            raise LifecycleError(f"`fluvial {command}` says {label}, although all data is there:\n{output}")


def _read_remedy(command: str, output: str, consent: Consent) -> list[str]:
    """Return the commands that a failed one advises, in their order."""
    if option := _ADVISED_OPTION.search(output):
        return [f"{_ADVISED_OPTION.sub('', command)} {option[0]}"]
    hint = output.partition("  Try: ")[2]
    if "--incomplete" in hint and consent < Consent.INCOMPLETE:
        raise LifecycleError(f"`fluvial {command}` advises --incomplete, although all data is there:\n{output}")
    named_commands = _QUOTED_COMMAND.findall(hint)
    if "storage snapshots" in named_commands:  # that list would pass for the end of the undo
        raise LifecycleError(f"`fluvial {command}` refuses a snapshot that was to stay usable:\n{output}")
    # Further commands are for later, or for other cases.
    commands = [named for named in named_commands if named not in _DIAGNOSES][:1]
    if "--incomplete" in _QUOTED_COMMAND.sub("", hint):
        return [f"{command} --incomplete"]
    if commands and "--incomplete" in commands[0]:
        return commands
    if _REPETITION.search(hint) or (named_commands and not commands):
        return [*(advised for advised in commands if not command.startswith(advised)), command]
    if not commands:
        raise LifecycleError(f"`fluvial {command}` fails without advice that can be followed:\n{output}")
    return commands
