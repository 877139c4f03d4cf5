import { useSyncExternalStore } from "react";

import { stored } from "./stored";

type Theme = "light" | "dark";

const choice = stored("towline.theme");
const DARK_QUERY = "(prefers-color-scheme: dark)";
// Only for listeners: Chromium drops a list's change event if `matches` is read before it is sent.
const system = matchMedia(DARK_QUERY);

const systemTheme = (): Theme => (matchMedia(DARK_QUERY).matches ? "dark" : "light");

function current(): Theme {
  const chosen = choice.get();
  return chosen === "light" || chosen === "dark" ? chosen : systemTheme();
}

function subscribe(listener: () => void) {
  const unsubscribe = choice.subscribe(listener);
  system.addEventListener("change", listener);
  return () => {
    unsubscribe();
    system.removeEventListener("change", listener);
  };
}

function apply() {
  document.documentElement.dataset.theme = current();
}

apply();
subscribe(apply);

export function useTheme(): Theme {
  return useSyncExternalStore(subscribe, current);
}

/** Switches to the other theme. If that is the system's, the console follows the system again. */
export function toggleTheme() {
  const next = current() === "dark" ? "light" : "dark";
  choice.set(next === systemTheme() ? null : next);
}
