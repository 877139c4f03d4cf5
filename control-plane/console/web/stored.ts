import { useSyncExternalStore } from "react";

/** A value in local storage, which all tabs share. */
export interface Stored {
  get: () => string | null;
  set: (value: string | null) => void;
  subscribe: (listener: () => void) => () => void;
}

export function stored(key: string): Stored {
  const listeners = new Set<() => void>();
  let value: string | null = null;
  const update = (next: string | null) => {
    value = next;
    listeners.forEach((listener) => listener());
  };
  addEventListener("storage", (event) => {
    if (event.key === key || event.key === null) update(event.newValue);
  });
  withStorage((storage) => (value = storage.getItem(key)));
  return {
    get: () => value,
    set(next) {
      withStorage((storage) =>
        next === null ? storage.removeItem(key) : storage.setItem(key, next),
      );
      update(next);
    },
    subscribe(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
  };
}

function withStorage(action: (storage: Storage) => unknown) {
  try {
    action(localStorage);
  } catch {
    // The browser blocks storage, so values last only until the page is closed.
  }
}

export function useStored(value: Stored): string | null {
  return useSyncExternalStore(value.subscribe, value.get);
}
