import { keepPreviousData, QueryClient, useMutation, useQuery } from "@tanstack/react-query";
import { useState } from "react";

import { ApiError, body, type Call, token } from "./client";

/** The first part of the key of each query that is repeated when the cluster changes. */
export const CLUSTER = "cluster";
/** The interval of queries for data that changes without a notification. */
export const POLL_INTERVAL = 2000;
/** The interval of all other queries. */
export const SLOW_INTERVAL = 10_000;
/** The time for which a newly shown component uses a response without asking again. */
const FRESH_MS = 1000;

export const cache = new QueryClient({
  defaultOptions: {
    // The browser's idea of being offline does not apply to a cluster on loopback.
    queries: {
      networkMode: "always",
      retry: false,
      refetchInterval: SLOW_INTERVAL,
      staleTime: FRESH_MS,
    },
    mutations: { networkMode: "always" },
  },
});

token.subscribe(() => cache.clear());

export const isRefusal = (error: unknown) => error instanceof ApiError && error.isRefusal;

/** Fetches data, and again when the cluster changes. Old data stays while another key loads. */
export function useLive<T>(key: unknown[], call: (signal: AbortSignal) => Call<T>) {
  return useQuery({
    queryKey: [CLUSTER, ...key],
    queryFn: ({ signal }) => body(call(signal)),
    placeholderData: keepPreviousData,
  });
}

/** Fetches data at a short interval. */
export function usePolled<T>(
  key: unknown[],
  call: (signal: AbortSignal) => Call<T>,
  interval = POLL_INTERVAL,
) {
  return useQuery({
    queryKey: key,
    queryFn: ({ signal }) => body(call(signal)),
    placeholderData: keepPreviousData,
    refetchInterval: interval,
  });
}

/** Makes a change, and then refreshes everything that is shown. */
export function useChange<Input = void>(call: (input: Input) => Call<unknown>) {
  return useMutation({
    mutationFn: (input: Input) => body(call(input)),
    onSuccess: () => void cache.invalidateQueries(),
  });
}

export interface Cursor<T> {
  /** The position of the current page; undefined for the first. */
  after: T | undefined;
  /** The number of pages before the current one. */
  page: number;
  forward: (after: T) => void;
  back: () => void;
}

/** Tracks the position in a paged list, which starts over when the filters change. */
export function useCursor<T = string>(filters: object): Cursor<T> {
  const key = JSON.stringify(filters);
  const [state, setState] = useState({ key, trail: [] as T[] });
  if (state.key !== key) setState({ key, trail: [] });
  const trail = state.key === key ? state.trail : [];
  return {
    after: trail.at(-1),
    page: trail.length,
    forward: (after) => setState({ key, trail: [...trail, after] }),
    back: () => setState({ key, trail: trail.slice(0, -1) }),
  };
}
