import { Link } from "wouter";

import { useLive } from "../api/cache";
import { api } from "../api/client";
import type { Pool } from "../api/types";
import { CAPACITY_COLUMNS } from "../components/Capacity";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { Table } from "../components/Table";
import { Tags } from "../components/values";
import { count } from "../format";
import { paths } from "../paths";

export function Pools() {
  const query = useLive(["pools"], (signal) => api.GET("/api/v1/pools", { signal }));
  return (
    <Page
      title="Pools"
      description="A pool's nodes are reserved for the sandboxes that request it."
    >
      <Loaded query={query}>
        {({ items }) => (
          <div className="card">
            <Table
              name="Pools"
              rows={items}
              rowKey={(pool) => pool.name}
              empty={<Empty title="No pools" />}
              columns={[
                { name: "Name", cell: (pool) => <Name pool={pool} /> },
                {
                  name: "Schedulable nodes",
                  cell: (pool) => `${count(pool.open_nodes)} of ${count(pool.nodes)}`,
                },
                ...CAPACITY_COLUMNS,
                { name: "Autoscaling", kind: "wrap", cell: autoscaling },
                {
                  name: "Labels",
                  cell: ({ labels }) => labels.length > 0 && <Tags tags={labels} />,
                },
              ]}
            />
          </div>
        )}
      </Loaded>
    </Page>
  );
}

function Name({ pool: { name, is_default } }: { pool: Pool }) {
  return (
    <>
      <Link href={paths.nodes({ pool: name })}>{name || "No pool"}</Link>{" "}
      {is_default && <span className="badge neutral">Default</span>}
    </>
  );
}

function autoscaling({ autoscaling: it }: Pool): string {
  if (!it) return "";
  const size = `Wants ${count(it.desired_size)} (${count(it.min_size)} to ${count(it.max_size)})`;
  const waiting = it.waiting > 0 && `${count(it.waiting)} waiting`;
  return [size, waiting, it.message].filter(Boolean).join("; ");
}
