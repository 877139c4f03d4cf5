import type { ReactNode } from "react";
import { Link } from "wouter";

import type { Sample } from "../api/history";
import { useHealth, useNewest, useOverview } from "../api/queries";
import type { Overview as Data } from "../api/types";
import { Capacity } from "../components/Capacity";
import { Legend, ShareChart, TimeChart } from "../components/charts";
import { Card, Page } from "../components/Page";
import { hasNoLeader, Problems } from "../components/Problems";
import { Empty, Loaded } from "../components/states";
import { Proportions, Status } from "../components/values";
import { count, percent, share } from "../format";
import { paths } from "../paths";
import { type Resource, resourcesOf } from "../resources";
import { DiskPressure, TotalSpace } from "./DiskSpace";
import { Quorum, Versions } from "./Members";
import { NODE_STATUSES } from "./Nodes";
import { Outage } from "./Outage";
import { SandboxTable } from "./Sandboxes";

const POOLS_MAX = 8;

export function Overview() {
  const query = useOverview();
  const newest = useNewest();
  const health = useHealth();
  if (health.data && !health.error && hasNoLeader(health.data))
    return <Outage health={health.data} />;
  return (
    <Page title="Overview">
      {/* An old report must not say that all is well. */}
      <Loaded query={{ data: health.error ? undefined : health.data, error: health.error }}>
        {(health) => (
          <>
            <Problems health={health} />
            <div className="tiles">
              <Quorum health={health} />
              <Versions health={health} />
              <TotalSpace health={health} />
            </div>
          </>
        )}
      </Loaded>
      <Loaded query={query}>
        {({ latest, samples }) => (
          <>
            <Summary data={latest} samples={samples} />
            <Card title="Newest sandboxes" aside={<Link href="/sandboxes">View all</Link>}>
              <Loaded query={newest}>{({ items }) => <SandboxTable rows={items} />}</Loaded>
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Summary({ data, samples }: { data: Data; samples: Sample<Data>[] }) {
  const resources = resourcesOf(data.capacity);
  const problems = useHealth().data?.problems ?? [];
  const full = problems.filter(({ alert }) => alert === "TowlineNodeDiskPressure").length;
  return (
    <>
      <div className="columns">
        <Census
          title="Sandboxes"
          total={data.sandboxes.total}
          counts={Object.entries(data.sandboxes.phases).sort(([, a], [, b]) => b - a)}
          path={(phase) => paths.sandboxes({ phase })}
        />
        <Census
          title="Nodes"
          total={data.nodes.total}
          counts={NODE_STATUSES.map((status) => [status, data.nodes[status]])}
          path={(status) => paths.nodes({ status })}
        >
          {full > 0 && (
            <Link href="/nodes">
              <DiskPressure /> <strong>{count(full)}</strong>
            </Link>
          )}
        </Census>
      </div>
      <Capacity capacity={data.capacity} reserved={data.reserved} />
      <div className="columns">
        <Card title="Reserved over time" aside={<Legend series={resources} />}>
          <TimeChart
            name="Reserved share of the cluster's capacity over time"
            least={100}
            format={percent}
            series={resources.map(({ key, name, color }) => ({
              name,
              color,
              points: samples.map(({ time, value }) => ({
                x: time,
                y: share(value.reserved[key], value.capacity[key]),
              })),
            }))}
          />
        </Card>
        <PoolChart pools={data.pools} resources={resources} />
      </div>
    </>
  );
}

interface CensusProps {
  title: string;
  total: number;
  counts: [string, number][];
  path: (status: string) => string;
  children?: ReactNode;
}

function Census({ title, total, counts, path, children }: CensusProps) {
  return (
    <section className="card tile" aria-label={title}>
      <h2>{title}</h2>
      <div className="figure">{count(total)}</div>
      <Proportions counts={counts} />
      <div className="census">
        {counts.map(
          ([status, number]) =>
            number > 0 && (
              <Link key={status} href={path(status)}>
                <Status status={status} /> <strong>{count(number)}</strong>
              </Link>
            ),
        )}
        {children}
      </div>
    </section>
  );
}

function PoolChart({ pools, resources }: { pools: Data["pools"]; resources: Resource[] }) {
  const shown = pools.toSorted((a, b) => b.nodes - a.nodes).slice(0, POOLS_MAX);
  const title = shown.length < pools.length ? "Reserved in the largest pools" : "Reserved by pool";
  return (
    <Card title={title} aside={<Link href="/pools">View all</Link>}>
      {shown.length === 0 ? (
        <Empty title="No nodes have joined" />
      ) : (
        <ShareChart
          name="Reserved share of each pool's capacity"
          groups={shown.map((pool) => pool.name || "No pool")}
          series={resources.map(({ key, name, color }) => ({
            name,
            color,
            points: shown.map((pool) => share(pool.reserved[key], pool.capacity[key])),
          }))}
        />
      )}
    </Card>
  );
}
