import { Link } from "wouter";

import { useCursor, useLive } from "../api/cache";
import { api } from "../api/client";
import { printable } from "../api/printable";
import type { Finding, ImageTrust } from "../api/types";
import { matches, Search, useFilters } from "../components/filters";
import { Card, Facts, Page } from "../components/Page";
import { Empty, Loaded, Notice } from "../components/states";
import { pageOf, Pager, Table } from "../components/Table";
import { Relative, Tags } from "../components/values";
import { count, date, label, plural } from "../format";
import { paths } from "../paths";
import { Counts, isScanned, severityTone } from "./Images";

export function Image() {
  const { name = "", project } = useFilters("name", "project").values;
  const params = { query: { name, project } };
  const query = useLive(["image", params], (signal) =>
    api.GET("/api/v1/images/findings", { params, signal }),
  );
  return (
    <Page title={printable(name)} parent={{ name: "Images", path: "/images" }}>
      <Loaded query={query}>
        {(trust) => (
          <>
            <Caveat trust={trust} />
            <div className="with-aside">
              <div className="stack">
                <Findings trust={trust} />
              </div>
              <div className="stack">
                <Details trust={trust} />
              </div>
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Caveat({ trust }: { trust: ImageTrust }) {
  switch (trust.scan) {
    case "failed":
      return <Notice tone="warn">The latest scan failed: {trust.scan_error}</Notice>;
    case "stale":
      return (
        <Notice tone="warn">The scan's database is too old, so findings may be missing.</Notice>
      );
    case "outdated":
      return <Notice>The cluster has a newer database, and will scan the image again.</Notice>;
    default:
      return null;
  }
}

function Findings({ trust }: { trust: ImageTrust }) {
  const filters = useFilters("q");
  const cursor = useCursor<number>(filters.values);
  const { findings, counts } = trust;
  const found = findings.filter((it) => matches(filters.values.q, it.id, it.package, it.severity));
  const page = pageOf(found, cursor);
  const total = Object.values(counts ?? {}).reduce((sum, number) => sum + number, 0);
  const search = (
    <div className="toolbar">
      <Search filters={filters} name="q" hint="Filter findings" />
    </div>
  );
  return (
    <Card title="Findings" aside={findings.length > 0 && search}>
      {total > findings.length && (
        <Notice>
          These are the {count(findings.length)} most severe of {count(total)} findings.{" "}
          <code>tow image scan</code> lists all.
        </Notice>
      )}
      <Table
        name="Findings"
        rows={page.items}
        rowKey={(it) => JSON.stringify([it.id, it.package, it.version])}
        empty={
          isScanned(trust) || findings.length > 0 ? (
            <Empty title={filters.isEmpty ? "No findings" : "No findings match"} />
          ) : (
            <Empty title="The image has no current scan">
              Scan it with <code>tow image scan</code>.
            </Empty>
          )
        }
        columns={[
          {
            name: "Severity",
            cell: (it) => (
              <span className={`badge ${severityTone(it.severity)}`}>{label(it.severity)}</span>
            ),
          },
          { name: "Advisory", cell: (finding) => finding.id },
          { name: "Package", cell: (finding) => finding.package },
          { name: "Installed", cell: (finding) => <code>{finding.version}</code> },
          { name: "Fixed in", cell: ({ fixed_in }) => fixed_in && <code>{fixed_in}</code> },
          { name: "Due", kind: "number", cell: due },
        ]}
      />
      <Pager cursor={cursor} page={page} />
    </Card>
  );
}

function due({ due_ms, overdue }: Finding) {
  if (!due_ms) return null;
  if (overdue) return <span className="badge solid">Overdue since {date(due_ms)}</span>;
  return <Relative ms={due_ms} future />;
}

function Details({ trust }: { trust: ImageTrust }) {
  return (
    <>
      <Card title="Details">
        <Facts
          facts={{
            Findings: <Counts trust={trust} />,
            Scanned: trust.scanned_ms && <Relative ms={trust.scanned_ms} />,
            Project: trust.project ?? "Shared",
            Names: trust.names.length > 0 && <Tags tags={trust.names} />,
            Attestations: trust.attested ? "Present, not verified here" : "None",
            Digest: <code>{trust.digest}</code>,
          }}
        />
      </Card>
      {trust.running > 0 && (
        <Card title={plural(trust.running, "running sandbox", "running sandboxes")}>
          <ul className="items">
            {trust.sandboxes.map(({ id, name, owner }) => (
              <li key={id}>
                <Link href={paths.sandbox(id)}>{name}</Link>
                <span className="muted">{owner}</span>
              </li>
            ))}
          </ul>
        </Card>
      )}
    </>
  );
}
