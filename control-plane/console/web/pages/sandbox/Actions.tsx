import { useState } from "react";

import { useChange } from "../../api/cache";
import { api } from "../../api/client";
import type { SandboxItem } from "../../api/types";
import { Confirm, Failure } from "../../components/Dialog";

/** The request that the first button makes in each state. Other states have no such button. */
const VERBS: Record<string, "Pause" | "Resume" | "Wake" | "Start" | undefined> = {
  starting: "Pause",
  running: "Pause",
  resuming: "Pause",
  pausing: "Resume",
  paused: "Resume",
  "falling-asleep": "Wake",
  asleep: "Wake",
  stopping: "Start",
  stopped: "Start",
  failed: "Start",
};

/** The states in which a stop would change nothing. */
const DOWN = ["stopping", "stopped", "failed", "lost", "leaving", "arriving", "deleting"];

export function Actions({ sandbox }: { sandbox: SandboxItem }) {
  const { id, name, lifecycle } = sandbox;
  const [isAsking, setIsAsking] = useState(false);
  const params = { path: { sandbox: id } };
  const verb = VERBS[lifecycle];
  const toggle = useChange(() =>
    verb === "Pause"
      ? api.POST("/api/v1/sandboxes/{sandbox}/pause", { params })
      : api.POST("/api/v1/sandboxes/{sandbox}/start", { params }),
  );
  const stop = useChange<FormData>(() => api.POST("/api/v1/sandboxes/{sandbox}/stop", { params }));
  return (
    <>
      {verb && <button onClick={() => toggle.mutate()}>{verb}</button>}
      {!DOWN.includes(lifecycle) && <button onClick={() => setIsAsking(true)}>Stop…</button>}
      <Failure title={`Cannot ${verb?.toLowerCase() ?? "change"} ${name}`} change={toggle} />
      {isAsking && (
        <Confirm
          title={`Stop ${name}`}
          verb="Stop"
          isDangerous
          change={stop}
          onClose={() => {
            setIsAsking(false);
            stop.reset();
          }}
        >
          <p>
            Its processes end. Its disk is kept, unless it was created with <code>--rm</code>.
          </p>
        </Confirm>
      )}
    </>
  );
}
