"""Reads and writes JUnit reports."""
import dataclasses
import re
from pathlib import Path
from xml.etree import ElementTree

# The line with which a Rust test or a script says that it has left something out.
SKIPPED = re.compile(r"^SKIPPED: (.*)$", re.MULTILINE)
# The reason for a test that belongs to another suite starts like this.
ELSEWHERE = "runs in "
CAUSE_MAX = 1000
NAMED_SKIPS_MAX = 10


@dataclasses.dataclass(frozen=True)
class Case:
    group: str
    name: str
    seconds: float = 0
    failure: str | None = None
    skip: str | None = None
    output: str = ""


def write(path: Path, cases: list[Case]) -> None:
    suite = ElementTree.Element("testsuite", name=path.stem, tests=str(len(cases)))
    for case in cases:
        element = ElementTree.SubElement(
            suite, "testcase", classname=case.group, name=case.name, time=f"{case.seconds:.3f}")
        for tag, message in [("failure", case.failure), ("skipped", case.skip)]:
            if message is not None:
                ElementTree.SubElement(element, tag, message=message)
        ElementTree.SubElement(element, "system-out").text = case.output
    ElementTree.ElementTree(suite).write(path, encoding="utf-8", xml_declaration=True)


def read(path: Path) -> list[Case]:
    def message(element: ElementTree.Element, *tags: str) -> str | None:
        return next((child.get("message", "") for child in element if child.tag in tags), None)

    def output(element: ElementTree.Element) -> str:
        return "\n".join(child.text or "" for child in element if child.tag.startswith("system-"))

    return [Case(element.get("classname", ""), element.get("name", ""), float(element.get("time", 0)),
                 message(element, "failure", "error"), message(element, "skipped"), output(element))
            for element in ElementTree.parse(path).iter("testcase")]


def skip_reasons(case: Case) -> list[str]:
    return [case.skip] if case.skip is not None else SKIPPED.findall(case.output)


def skip_lines(reason: str, names: list[str]) -> list[str]:
    """Names the tests that were skipped for one reason, or only counts them if there are many, as without root."""
    if len(names) > NAMED_SKIPS_MAX:
        return [f"SKIPPED {len(names)} tests, which the JUnit reports name: {reason}"]
    return [f"SKIPPED {name}: {reason}" for name in names]


def summarize(cases: list[Case], accepted: list[str]) -> tuple[list[str], bool]:
    """Returns the lines that report failures and skips, and whether there were only accepted skips."""
    # A long log is often cut, so its end repeats the cause of each failure.
    problems = [f"FAILED {case.group} {case.name} {' '.join(case.failure.split())[:CAUSE_MAX]}".rstrip()
                for case in cases if case.failure is not None]
    skipped: dict[str, list[str]] = {}
    elsewhere: dict[str, int] = {}
    for case in cases:
        for reason in skip_reasons(case):
            line = f"{case.name}: {reason}"
            if reason.startswith(ELSEWHERE):
                elsewhere[reason] = elsewhere.get(reason, 0) + 1
            elif any(text in line for text in accepted):
                skipped.setdefault(reason, []).append(case.name)
            else:
                problems.append(f"FAILED {line}: provide that, or list the skip in tests/suites.toml")
    lines = [line for reason, names in skipped.items() for line in skip_lines(reason, names)]
    lines += [f"NOT RUN {count:4} tests, each of which {reason}" for reason, count in sorted(elsewhere.items())]
    return lines + problems, not problems
