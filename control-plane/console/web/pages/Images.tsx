import { Link } from "wouter";

import { useCursor, useLive } from "../api/cache";
import { api } from "../api/client";
import type { ImageTrust } from "../api/types";
import { Search, Toggle, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { PAGE_SIZE, Pager, Table } from "../components/Table";
import { Relative, type Tone } from "../components/values";
import { bytes, count, shortDigest } from "../format";
import { paths } from "../paths";

const SEVERITIES = ["critical", "high", "medium", "low", "other"] as const;

export const severityTone = (severity: string): Tone =>
  severity === "critical" ? "bad" : severity === "high" ? "warn" : "neutral";

export function Images() {
  const filters = useFilters("q", "overdue");
  const cursor = useCursor(filters.values);
  const overdue = filters.values.overdue ? true : undefined;
  const params = { query: { ...filters.values, overdue, limit: PAGE_SIZE, after: cursor.after } };
  const query = useLive(["images", params], (signal) =>
    api.GET("/api/v1/images", { params, signal }),
  );
  return (
    <Page title="Images">
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search by name, project or digest" />
        <Toggle
          text="Only overdue"
          isOn={Boolean(overdue)}
          onChange={(isOn) => filters.set("overdue", isOn ? "true" : "")}
        />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Images"
              rows={page.items}
              rowKey={(image) => `${image.project ?? ""} ${image.name}`}
              empty={<Empty title={filters.isEmpty ? "No images" : "No images match"} />}
              columns={[
                {
                  name: "Name",
                  cell: (it) => (
                    <Link href={paths.image(it.name, it.project ?? "")}>{it.name}</Link>
                  ),
                },
                {
                  name: "Project",
                  cell: (it) => it.project ?? <span className="muted">Shared</span>,
                },
                { name: "Digest", cell: (image) => <code>{shortDigest(image.digest)}</code> },
                {
                  name: "Findings",
                  kind: "wrap",
                  cell: (image) => <Counts trust={image.trust} />,
                },
                {
                  name: "Running",
                  kind: "number",
                  cell: (it) => it.trust && count(it.trust.running),
                },
                { name: "Size", kind: "number", cell: (image) => bytes(image.bytes) },
                {
                  name: "Created",
                  kind: "number",
                  cell: (it) => <Relative ms={it.created_ms} />,
                },
              ]}
            />
            <Pager cursor={cursor} page={page} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}

/** Returns whether a scan is recent enough to show that an image has no findings. */
export const isScanned = ({ scan }: ImageTrust) => scan === "current" || scan === "outdated";

export function Counts({ trust }: { trust?: ImageTrust | null }) {
  if (!trust || trust.scan === "never") return <span className="muted">Not scanned</span>;
  const found = SEVERITIES.map((name) => ({ name, number: trust.counts?.[name] ?? 0 })).filter(
    ({ number }) => number > 0,
  );
  return (
    <span className="tags">
      {Boolean(trust.overdue) && <span className="badge solid">{trust.overdue} overdue</span>}
      {found.map(({ name, number }) => (
        <span key={name} className={`badge ${severityTone(name)}`}>
          {count(number)} {name}
        </span>
      ))}
      {!isScanned(trust) && <span className="badge warn">Scan {trust.scan}</span>}
      {isScanned(trust) && found.length === 0 && <span className="badge good">None</span>}
    </span>
  );
}
