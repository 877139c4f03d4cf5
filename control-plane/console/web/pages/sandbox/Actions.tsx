import { useState } from "react";

import { useChange } from "../../api/cache";
import { api } from "../../api/client";
import type { SandboxItem } from "../../api/types";
import { Confirm, Failure } from "../../components/Dialog";

export function Actions({ sandbox }: { sandbox: SandboxItem }) {
  const { id, name, desired, phase, sleep } = sandbox;
  const [isAsking, setIsAsking] = useState(false);
  const params = { path: { sandbox: id } };
  // A policy's rule pauses a sandbox without changing its desired state.
  const isPaused = desired === "paused" || phase === "paused";
  const isRunning = desired === "running" && !isPaused;
  const toggle = useChange(() =>
    isRunning
      ? api.POST("/api/v1/sandboxes/{sandbox}/pause", { params })
      : api.POST("/api/v1/sandboxes/{sandbox}/start", { params }),
  );
  const stop = useChange<FormData>(() => api.POST("/api/v1/sandboxes/{sandbox}/stop", { params }));
  if (desired === "deleted") return null;
  const verb = isRunning ? "Pause" : sleep ? "Wake" : isPaused ? "Resume" : "Start";
  return (
    <>
      <button onClick={() => toggle.mutate()}>{verb}</button>
      {(desired !== "stopped" || sleep) && <button onClick={() => setIsAsking(true)}>Stop…</button>}
      <Failure title={`Cannot ${verb.toLowerCase()} ${name}`} change={toggle} />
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
