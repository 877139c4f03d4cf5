import { useEffect } from "react";
import { navigate } from "wouter/use-browser-location";

import { SECTIONS } from "../sections";
import { toggleTheme } from "../theme";
import { Dialog } from "./Dialog";

const PAGES = SECTIONS.flatMap((section) => section.pages);

const KEYS: [string[], string][] = [
  [["/"], "Search"],
  [["j"], "Next row"],
  [["k"], "Previous row"],
  [["Enter"], "Open the row"],
  [["Esc"], "Leave a field or dialog"],
  [["t"], "Switch the theme"],
  [["?"], "Show this list"],
  ...PAGES.map(({ key, name }): [string[], string] => [["g", key], name]),
];

/** Moves the focus to the first control of the next or previous row. */
function moveRow(step: 1 | -1) {
  const controls = [
    ...document.querySelectorAll("main :is(tbody tr, .timeline li, .problems li, .documents li)"),
  ]
    .map((row) => row.querySelector<HTMLElement>("a, button, summary"))
    .filter((control) => control !== null);
  const row = document.activeElement?.closest("tr, li");
  const index = controls.findIndex((control) => row?.contains(control));
  controls[index < 0 ? 0 : index + step]?.focus();
}

export function useShortcuts(setShowsHelp: (shows: boolean) => void) {
  useEffect(() => {
    const actions = new Map([
      ["/", () => document.querySelector<HTMLElement>("input[type=search]")?.focus()],
      ["j", () => moveRow(1)],
      ["k", () => moveRow(-1)],
      ["t", toggleTheme],
      ["?", () => setShowsHelp(true)],
      ...PAGES.map(({ key, path }) => [`g ${key}`, () => navigate(path)] as const),
    ]);
    let prefix = "";
    function onKeyDown(event: KeyboardEvent) {
      const { key, target } = event;
      if (event.ctrlKey || event.metaKey || event.altKey) return;
      if (document.querySelector("dialog[open]")) return;
      if (target instanceof HTMLElement && target.matches("input[type=search], select")) {
        if (key !== "Escape") return;
        // Browsers would also clear the search.
        event.preventDefault();
        target.blur();
        return;
      }
      const action = actions.get(prefix + key);
      prefix = !prefix && key === "g" ? "g " : "";
      if (!action) return;
      event.preventDefault();
      action();
    }
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, [setShowsHelp]);
}

export function ShortcutsDialog({ onClose }: { onClose: () => void }) {
  return (
    <Dialog title="Keyboard shortcuts" onClose={onClose}>
      <dl className="shortcuts">
        {KEYS.map(([keys, name]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>
              {keys.map((key, index) => (
                <kbd key={index}>{key}</kbd>
              ))}
            </dd>
          </div>
        ))}
      </dl>
      <form method="dialog" className="buttons">
        <button>Close</button>
        <a href="/assets/licenses.txt">Third-party licences</a>
      </form>
    </Dialog>
  );
}
