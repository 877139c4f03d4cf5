import { createContext, useContext } from "react";

import { useLive } from "./cache";
import { api, rawBody, token } from "./client";
import { printable } from "./printable";
import type { Session } from "./types";

const ERROR_MAX = 300;
const RETURN_KEY = "towline.return";

/** Exchanges the one-time code in the address for a session. Returns the error, if that fails. */
export async function followLink(): Promise<string | null> {
  const fragment = new URLSearchParams(location.hash.slice(1));
  const [code, error] = [fragment.get("code"), fragment.get("error")];
  if (code === null && error === null) return null;
  history.replaceState(null, "", takeReturnPath() ?? location.pathname + location.search);
  if (code === null) return printable((error ?? "").slice(0, ERROR_MAX));
  try {
    token.set((await rawBody(api.POST("/api/v1/session", { body: { code } }))).token);
    return null;
  } catch (error) {
    return error instanceof Error ? error.message : String(error);
  }
}

/** Remembers the current page, to show it after single sign-on. */
export function saveReturnPath() {
  sessionStorage.setItem(RETURN_KEY, location.href);
}

function takeReturnPath(): string | null {
  try {
    const path = sessionStorage.getItem(RETURN_KEY);
    sessionStorage.removeItem(RETURN_KEY);
    return path;
  } catch {
    return null;
  }
}

export function useSessionQuery() {
  return useLive(["session"], (signal) => api.GET("/api/v1/session", { signal }));
}

export const SessionContext = createContext<Session | null>(null);

export function useSession(): Session & { isOperator: boolean } {
  const session = useContext(SessionContext);
  if (!session) throw new Error("useSession needs a SessionContext");
  return { ...session, isOperator: session.role === "operator" };
}
