import { POLL_INTERVAL } from "../../api/cache";
import { api } from "../../api/client";
import { useHistory } from "../../api/history";
import type { SandboxItem, Usage } from "../../api/types";
import { TimeChart } from "../../components/charts";
import { bytes, mib, milli, plural } from "../../format";
import { CPU, DISK, MEMORY } from "../../resources";

const MIB = 1024 * 1024;

/** Returns the bytes per second between each measurement and the one before it. */
function networkRates(all: Usage[]) {
  return all.flatMap((usage, index) => {
    const before = all[index - 1];
    if (!before) return [];
    // The counter starts over when the sandbox restarts.
    const added = Math.max(0, usage.network_bytes - before.network_bytes);
    return [{ x: usage.unix_ms, y: (1000 * added) / (usage.unix_ms - before.unix_ms) }];
  });
}

export function Graphs({ sandbox: { id, phase, shape } }: { sandbox: SandboxItem }) {
  const isRunning = phase === "running" || phase === "paused";
  const call = (signal: AbortSignal) =>
    api.GET("/api/v1/sandboxes/{sandbox}/usage", { params: { path: { sandbox: id } }, signal });
  const { data, error } = useHistory(["usage", id], call, POLL_INTERVAL, isRunning);
  if (!isRunning && !data) return null;
  const all = (data?.samples ?? [])
    .map((sample) => sample.value)
    .filter((usage, index, all) => usage.unix_ms !== all[index - 1]?.unix_ms);
  const points = (y: (usage: Usage) => number) => all.map((it) => ({ x: it.unix_ms, y: y(it) }));
  const graphs = [
    {
      ...CPU,
      points: points((it) => it.cpu_milli),
      format: (value: number) => milli(10 * Math.round(value / 10)),
      least: 1000,
      limit: plural(shape.cpus, "CPU"),
    },
    {
      ...MEMORY,
      points: points((it) => it.memory_bytes),
      format: bytes,
      least: 16 * MIB,
      limit: mib(shape.memory_mib),
    },
    {
      ...DISK,
      points: points((it) => it.disk_bytes),
      format: bytes,
      least: MIB,
      limit: mib(shape.disk_mib),
    },
    {
      name: "Network",
      color: "--series-4",
      points: networkRates(all),
      format: (rate: number) => `${bytes(rate)}/s`,
      least: 1024,
      limit: undefined,
    },
  ];
  return (
    <div className="tiles">
      {graphs.map(({ name, color, points, format, least, limit }) => {
        const latest = isRunning && !error ? points.at(-1) : undefined;
        return (
          <section key={name} className="card tile graph" aria-label={name}>
            <h2>{name}</h2>
            <div className="figure">
              {latest ? format(latest.y) : "–"}
              {limit !== undefined && <small>of {limit}</small>}
            </div>
            <TimeChart
              name={`${name} over time`}
              series={[{ name, color, points }]}
              format={format}
              least={least}
              isBinary={name !== CPU.name}
              isSmall
            />
          </section>
        );
      })}
    </div>
  );
}
