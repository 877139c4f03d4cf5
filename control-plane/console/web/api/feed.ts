import { useEffect, useRef, useState } from "react";

import { api, body } from "./client";
import { printableJson } from "./printable";
import { readEvents, reconnect, useIsVisible } from "./stream";
import type { FeedEvent } from "./types";

/** The number of events that a timeline shows. */
export const EVENTS_MAX = 300;
const RENDER_INTERVAL = 100;

interface Feed {
  /** The newest events, oldest first; undefined until they are loaded. */
  events?: FeedEvent[];
  error?: Error | null;
}

/** Follows a sandbox's events of some kinds, or of all if `kind` is empty. */
export function useFeed(sandbox: string, kind: string, isPaused: boolean): Feed {
  const [feed, setFeed] = useState<Feed>({});
  const loadedKind = useRef<string>(null);
  const isVisible = useIsVisible();
  useEffect(() => {
    if (!isVisible || (isPaused && loadedKind.current === kind)) return;
    const stop = new AbortController();
    const { signal } = stop;
    const [path, filter] = [{ sandbox }, { kind: kind || undefined }];
    let events: FeedEvent[] = [];
    let timer: number | undefined;
    const render = () => {
      timer = undefined;
      setFeed({ events });
    };
    // Each connection starts from the newest events, so a long absence replays nothing.
    async function follow() {
      const params = { path, query: { ...filter, limit: EVENTS_MAX } };
      events = (await body(api.GET("/api/v1/sandboxes/{sandbox}/events", { params, signal })))
        .items;
      loadedKind.current = kind;
      render();
      if (isPaused) {
        stop.abort();
        return;
      }
      const after = events.findLast((event) => event.sequence != null)?.sequence ?? undefined;
      const stream = api.GET("/api/v1/sandboxes/{sandbox}/events/stream", {
        params: { path, query: { ...filter, after, limit: EVENTS_MAX } },
        parseAs: "stream",
        signal,
      });
      await readEvents(stream, ({ data }) => {
        events = [...events.slice(1 - EVENTS_MAX), printableJson(JSON.parse(data) as FeedEvent)];
        timer ??= setTimeout(render, RENDER_INTERVAL);
      });
    }
    void reconnect(signal, follow, (error) => setFeed((feed) => ({ ...feed, error })));
    return () => {
      stop.abort();
      clearTimeout(timer);
    };
  }, [sandbox, kind, isPaused, isVisible]);
  return feed;
}
