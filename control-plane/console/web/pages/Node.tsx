import { Link } from "wouter";

import { useLive } from "../api/cache";
import { api } from "../api/client";
import { useSession } from "../api/login";
import type { NodeItem } from "../api/types";
import { Capacity } from "../components/Capacity";
import { Card, Facts, Page } from "../components/Page";
import { Loaded, Notice } from "../components/states";
import { Relative, Tags } from "../components/values";
import { paths } from "../paths";
import { NodeSpace } from "./DiskSpace";
import { GpuTable } from "./Gpus";
import { NodeActions } from "./NodeActions";
import { gpuTotals, NodeStatus } from "./Nodes";
import { SandboxList } from "./Sandboxes";

export function Node({ name }: { name: string }) {
  const { isOperator } = useSession();
  const query = useLive(["node", name], (signal) =>
    api.GET("/api/v1/nodes/{name}", { params: { path: { name } }, signal }),
  );
  const node = query.data;
  return (
    <Page
      title={node?.name ?? "Node"}
      parent={{ name: "Nodes", path: "/nodes" }}
      status={node && <NodeStatus node={node} />}
      actions={node && isOperator && <NodeActions node={node} />}
    >
      <Loaded query={query}>{(node) => <Details node={node} />}</Loaded>
    </Page>
  );
}

function Details({ node }: { node: NodeItem }) {
  const { isOperator } = useSession();
  const gpus = gpuTotals(node);
  const drivers = node.drivers.map(({ name, accel }) =>
    accel && accel !== "none" ? `${name} (${accel})` : name,
  );
  return (
    <>
      <Condition node={node} />
      {node.disk_pressure && (
        <Notice tone="warn">The node is short of disk space, and gets no new sandboxes.</Notice>
      )}
      <Capacity
        capacity={{ ...node.capacity, gpus_milli: gpus.total }}
        reserved={{ ...node.reserved, gpus_milli: gpus.used }}
      />
      <Card title="Details">
        <Facts
          facts={{
            Pool: node.pool && <Link href={paths.nodes({ pool: node.pool })}>{node.pool}</Link>,
            Address: node.link_endpoint,
            Version: node.version,
            Drivers: drivers.join(", "),
            Labels: node.labels.length > 0 && <Tags tags={node.labels} />,
            ID: <code>{node.id}</code>,
          }}
        />
      </Card>
      {isOperator && <NodeSpace name={node.name} />}
      {node.gpus.length > 0 && (
        <Card title="GPUs">
          <GpuTable nodes={[node]} />
        </Card>
      )}
      <Card title="Sandboxes">
        <SandboxList filters={{ node: node.name }} />
      </Card>
    </>
  );
}

function Condition({ node: { status, drain } }: { node: NodeItem }) {
  if (status === "lost") {
    return <Notice tone="warn">An operator declared this node lost, with its disks.</Notice>;
  }
  if (status === "suspect") {
    return (
      <Notice tone="warn">
        The node&apos;s heartbeats are overdue. It gets no new sandboxes, and the state of those
        that it has is unknown.
      </Notice>
    );
  }
  if (!drain) return null;
  if (drain.done) return <Notice>The node is drained. Uncordon it to use it again.</Notice>;
  return (
    <Notice>
      Replaceable sandboxes are being rescheduled, {drain.at_once} at a time.{" "}
      {drain.stop_at_ms ? (
        <>
          The others will be stopped <Relative ms={drain.stop_at_ms} future />.
        </>
      ) : (
        "The drain waits for the others to stop."
      )}
    </Notice>
  );
}
