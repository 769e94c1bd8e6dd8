"""The differences from RabbitMQ that users are told about.

Each name is a row of the first table under `## Differences from RabbitMQ` in the guide: the
row's first cell is the name in backticks. No entry excuses a lost message.
"""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

_GUIDE = Path(__file__).resolve().parents[3] / "docs/guides/celery.md"
_HEADING = "## Differences from RabbitMQ\n"


@dataclass(frozen=True)
class Accepted:
    name: str
    # Printed in brackets behind a step. If a program differs at or after such a step, all messages
    # must still be there after that step, and the program must agree without such steps.
    situation: str | None = None
    # A field of results, such as `body_type`, whose value may differ.
    field: str | None = None


ACCEPTED: list[Accepted] = [
    Accepted("revoke-lasts", field="revoked_runs"),
    Accepted("priorities", situation="priority"),
    Accepted(
        "holders-count", situation="unused-queue-ends-beside-a-holder", field="counts_holders"
    ),
    Accepted("late-cancel", situation="cancelled-with-unsettled-messages"),
    Accepted("redelivery-after-a-kill", situation="killed-with-unsettled-messages"),
]


def check_guide() -> None:
    """Exits if a name is in only one of the list and the guide's table."""
    section = _GUIDE.read_text().partition(_HEADING)[2].partition("\n## ")[0]
    table = section[section.find("\n|") :].partition("\n\n")[0]
    rows = set(re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE))
    names = {difference.name for difference in ACCEPTED}
    problems = [
        *(f"`{name}` has no row under {_HEADING.strip()!r}" for name in sorted(names - rows)),
        *(f"the row `{name}` is not in accepted.py" for name in sorted(rows - names)),
    ]
    if problems:
        sys.exit("\n".join(f"{_GUIDE}: {problem}" for problem in problems))


if __name__ == "__main__":
    check_guide()
