import { useCursor, useLive } from "../../api/cache";
import { api } from "../../api/client";
import type { Storage } from "../../api/types";
import { Card } from "../../components/Page";
import { Loaded, Notice } from "../../components/states";
import { Pager, Table } from "../../components/Table";
import { Relative, Status } from "../../components/values";
import { bytes, duration, label } from "../../format";

const STEPS: Record<string, string> = {
  copying: "copying its disk",
  stopping: "stopping it",
  sending: "saving its last changes",
};

/** The age of the newest checkpoint, and of the newest one off the node if that is older. */
export function CheckpointAge({ storage }: { storage: Storage }) {
  const { checkpoint_every_s, checkpoint_ms, protected_ms, problem } = storage;
  return (
    <>
      {checkpoint_ms ? <Relative ms={checkpoint_ms} /> : <span className="muted">None</span>}{" "}
      {checkpoint_ms && !protected_ms && <span className="badge warn">Only on node</span>}
      {protected_ms && (
        <span className="badge good">
          Off node {protected_ms !== checkpoint_ms && <Relative ms={protected_ms} />}
        </span>
      )}{" "}
      {/* Without an interval, nothing is retried, and the problem is that of a past request. */}
      {problem && checkpoint_every_s && <span className="badge bad">Problem</span>}
    </>
  );
}

export function StorageNotices({ storage }: { storage: Storage }) {
  const { relocation, transit, problem } = storage;
  return (
    <>
      {problem && <Notice tone="warn">Storage problem: {problem}</Notice>}
      {transit && <Notice>{label(transit)} in a move between clusters.</Notice>}
      {relocation && (
        <Notice>
          {relocation.kind === "move" ? "Moving to" : "Restoring on"} {relocation.node}:{" "}
          {STEPS[relocation.step]}.
        </Notice>
      )}
    </>
  );
}

export function Checkpoints({ id, storage: { restored } }: { id: string; storage: Storage }) {
  const cursor = useCursor({ id });
  const params = { query: { sandbox: id, after: cursor.after } };
  const query = useLive(["checkpoints", params], (signal) =>
    api.GET("/api/v1/checkpoints", { params, signal }),
  );
  return (
    <Card title="Checkpoints">
      {restored && (
        <p className="muted inset">
          Restored <Relative ms={restored.restored_ms} />
          {restored.lost_node && `, after the loss of node ${restored.lost_node},`} from checkpoint{" "}
          <code>{restored.checkpoint}</code>, which was{" "}
          {duration(restored.restored_ms - restored.captured_ms)} old.{" "}
          {restored.replaced && (
            <>
              The replaced disk was saved as <code>{restored.replaced}</code>.
            </>
          )}
        </p>
      )}
      <Loaded query={query}>
        {(page) => (
          <>
            <div className="limited">
              <Table
                name="Checkpoints"
                rows={page.items}
                rowKey={(checkpoint) => checkpoint.id}
                empty={<p className="muted inset">The sandbox has no checkpoints.</p>}
                columns={[
                  { name: "Name", kind: "wrap", cell: ({ name }) => name },
                  { name: "Kind", cell: ({ kind }) => label(kind) },
                  { name: "State", cell: ({ state }) => <Status status={state} /> },
                  { name: "Off node", cell: ({ off_node }) => (off_node ? "Yes" : "No") },
                  page.items.some(({ problem }) => problem) && {
                    name: "Problem",
                    kind: "wrap",
                    cell: ({ problem }) => problem,
                  },
                  { name: "Size", kind: "number", cell: ({ stored_bytes }) => bytes(stored_bytes) },
                  {
                    name: "Taken",
                    kind: "number",
                    cell: ({ captured_ms }) => <Relative ms={captured_ms} />,
                  },
                ]}
              />
            </div>
            <Pager cursor={cursor} page={page} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
