import { createParser, type EventSourceMessage } from "eventsource-parser";
import { useEffect, useState, useSyncExternalStore } from "react";

import { cache, CLUSTER } from "./cache";
import { api, ApiError, type Call, rawBody } from "./client";

const RECONNECT_MIN = 500;
const RECONNECT_MAX = 5000;
const REST_MAX = 3000;

/** Reads server-sent events until the stream ends. `EventSource` cannot send a bearer token. */
export async function readEvents(
  call: Call<ReadableStream<Uint8Array> | null>,
  onEvent: (event: EventSourceMessage) => void,
) {
  const reader = (await rawBody(call))?.getReader();
  const decoder = new TextDecoder();
  const parser = createParser({
    onEvent(event) {
      if (event.event === "error") throw new ApiError(503, JSON.parse(event.data));
      onEvent(event);
    },
  });
  while (reader) {
    const { done, value } = await reader.read().catch(() => {
      throw new ApiError(0);
    });
    if (done) return;
    parser.feed(decoder.decode(value, { stream: true }));
  }
}

/** Runs `connect` again whenever it ends, with backoff, until `signal` is aborted. */
export async function reconnect(
  signal: AbortSignal,
  connect: () => Promise<void>,
  onEnd: (error: Error | null) => void,
) {
  for (let delay = RECONNECT_MIN; ; delay = Math.min(2 * delay, RECONNECT_MAX)) {
    const began = performance.now();
    const error = await connect().then(
      () => null,
      (error: unknown) => (error instanceof Error ? error : new ApiError(0)),
    );
    if (signal.aborted) return;
    onEnd(error);
    if (performance.now() - began > RECONNECT_MAX) delay = RECONNECT_MIN;
    await new Promise((resolve) => setTimeout(resolve, delay));
  }
}

function onVisibilityChange(listener: () => void) {
  document.addEventListener("visibilitychange", listener);
  return () => document.removeEventListener("visibilitychange", listener);
}

/** Returns whether the tab is shown. Hidden tabs close their streams, as browsers allow only six. */
export function useIsVisible(): boolean {
  return useSyncExternalStore(onVisibilityChange, () => !document.hidden);
}

export type Connection = "connecting" | "live" | "reconnecting";

/** Refreshes the cluster's queries whenever the cluster changes. */
export function useWatch(): Connection {
  const [connection, setConnection] = useState<Connection>("connecting");
  const isVisible = useIsVisible();
  useEffect(() => {
    if (!isVisible) return;
    const stop = new AbortController();
    const { signal } = stop;
    const refresh = coalesced(() => cache.invalidateQueries({ queryKey: [CLUSTER] }));
    const watch = () =>
      readEvents(api.GET("/api/v1/watch", { parseAs: "stream", signal }), () => {
        setConnection("live");
        void refresh();
      });
    void reconnect(signal, watch, () => setConnection("reconnecting"));
    return () => stop.abort();
  }, [isVisible]);
  return connection;
}

/**
 * Wraps `work` so that all calls during one run cause one further run. A large cluster changes all
 * the time, so each run is followed by a rest of three times its length.
 */
function coalesced(work: () => Promise<void>) {
  let [isRunning, isWanted] = [false, false];
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    while (isWanted) {
      isWanted = false;
      const began = performance.now();
      await work();
      const rest = Math.min(REST_MAX, 3 * (performance.now() - began));
      await new Promise((resolve) => setTimeout(resolve, rest));
    }
    isRunning = false;
  };
}
