import { useQuery } from "@tanstack/react-query";

import { cache } from "./cache";
import { body, type Call } from "./client";

/** The time for which samples are kept. */
export const HISTORY_MS = 10 * 60_000;

export interface Sample<T> {
  time: number;
  value: T;
}

/** Fetches a value repeatedly, and returns its recent samples. The cluster stores no history. */
export function useHistory<T>(
  key: unknown[],
  call: (signal: AbortSignal) => Call<T>,
  interval: number,
  enabled = true,
) {
  return useQuery({
    queryKey: key,
    async queryFn({ signal }) {
      const latest = await body(call(signal));
      const time = Date.now();
      const earlier = cache.getQueryData<{ samples: Sample<T>[] }>(key)?.samples ?? [];
      const kept = earlier.filter((sample) => sample.time > time - HISTORY_MS);
      return { latest, samples: [...kept, { time, value: latest }] };
    },
    enabled,
    refetchInterval: interval,
    gcTime: HISTORY_MS,
    structuralSharing: false,
  });
}
