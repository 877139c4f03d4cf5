"""`make bench-console`: prints the console's first paint and search times in a large cluster.

    scale.py FOLDER_OF_THE_BINARIES [--nodes N] [--sandboxes N] [--runs N]

One member is measured while it is empty, as the baseline, and again with hollow nodes and sandboxes.
All times are taken in the browser, and end with the frame that shows the data.
"""
import argparse
import statistics
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import browser
import harness
from console_cluster import URL, Site

PAINT_GOAL_MS, SEARCH_GOAL_MS = 1000, 200
SEARCHED = {"sandboxes": "/sandboxes", "nodes": "/nodes", "disk space": "/disk-space"}

# Resolves to the time at which a frame has shown a state of the page.
PAINTED = """
window.painted = (isShown) => new Promise((resolve) => {
  const observer = new MutationObserver(() => {
    if (!isShown()) return;
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => resolve(performance.now())));
  });
  observer.observe(document, {subtree: true, childList: true, characterData: true, attributes: true});
});
window.firstPaint = painted(() => document.querySelector(".figure") && !document.querySelector(".loading"));
"""
# Measures from the next input to the results for it.
SEARCH = """() => {
  window.search = new Promise((resolve) => addEventListener("input", async ({timeStamp}) => {
    const isBusy = () => document.querySelector("[aria-busy=true]");
    let wasBusy = false;
    resolve(await painted(() => (wasBusy ||= isBusy()) && !isBusy()) - timeStamp);
  }, {once: true, capture: true}));
}"""


def first_paint(site: Site) -> float:
    """Opens a login link in a new profile, and returns the time until the overview shows its data."""
    context = browser.chromium().new_context()
    context.add_init_script(PAINTED)
    page = context.new_page()
    page.goto(site.operator.tow("console", "--print-url").out, wait_until="commit")
    elapsed: float = page.evaluate("firstPaint")
    context.close()
    return elapsed


def searches(site: Site, path: str, words: list[str]) -> list[float]:
    """Returns the time of a search for each word. The words must differ, so that none is cached."""
    window = browser.Window(site.operator.tow("console", "--print-url").out)
    window.until_live()
    window.page.add_init_script(PAINTED)
    window.page.goto(URL + path)
    window.page.wait_for_selector("[aria-busy=false]")
    times = []
    for word in words:
        window.page.evaluate(SEARCH)
        window.page.get_by_role("searchbox").fill(word)
        times.append(window.page.evaluate("search"))
    browser.expect(window.page.get_by_role("alert")).to_have_count(0)
    window.screenshot(f"scale-{path[1:]}")
    window.context.close()
    assert not window.problems, window.problems
    return times


def measure(site: Site, runs: int) -> list[list[float]]:
    # The searches take turns: one that matches nothing, and one that fills a page.
    words = [f"missing-{run}" if run % 2 == 0 else "hollow" + " " * (run // 2) for run in range(2 * runs)]
    paints = [first_paint(site) for _ in range(runs)]
    return [paints, *(searches(site, path, words) for path in SEARCHED.values())]


def main(args: argparse.Namespace) -> None:
    site = Site()
    empty = measure(site, args.runs)
    print(f"adding {args.nodes:,} nodes and {args.sandboxes:,} sandboxes", file=sys.stderr)
    command = [harness.binaries / "towline-benches", "--bin-dir", harness.binaries, "--fill", site.socket,
               f"--control-nodes={args.nodes}", f"--control-sandboxes={args.sandboxes}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as nodes:
        assert nodes.stdout and nodes.stdout.readline() == "ready\n", "the cluster was not filled"
        window = browser.Window(site.operator.tow("console", "--print-url").out)
        for region, census in [("Nodes", f"Ready {args.nodes:,}"), ("Sandboxes", f"Running {args.sandboxes:,}")]:
            browser.expect(window.role("region", region).get_by_role("link")).to_have_text([census])
        window.screenshot("scale-overview")
        window.context.close()
        full = measure(site, args.runs)
    print(f"{args.nodes:,} hollow nodes and {args.sandboxes:,} sandboxes; medians.\n")
    print("| figure | goal | measured | empty cluster | met |\n|---|---|---|---|---|")
    figures = [("first paint of the overview's data, from a login link", PAINT_GOAL_MS),
               *((f"search of {name}", SEARCH_GOAL_MS) for name in SEARCHED)]
    for (name, goal), times, baseline in zip(figures, full, empty, strict=True):
        median = statistics.median(times)
        print(f"| {name} | ≤ {goal} ms | {median:.0f} ms (slowest of {len(times)}: {max(times):.0f} ms) "
              f"| {statistics.median(baseline):.0f} ms | {'yes' if median <= goal else '**no**'} |")


parser = argparse.ArgumentParser()
parser.add_argument("binaries")
parser.add_argument("--nodes", type=int, default=10_000)
parser.add_argument("--sandboxes", type=int, default=100_000)
parser.add_argument("--runs", type=int, default=9)
arguments = parser.parse_args()
with harness.session(arguments.binaries):
    main(arguments)
