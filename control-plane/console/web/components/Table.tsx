import { ChevronLeft, ChevronRight } from "lucide-react";
import type { ReactNode } from "react";

import type { Cursor } from "../api/cache";
import { count } from "../format";
import { keepFitted } from "./fit";

export const PAGE_SIZE = 50;

export interface Column<T> {
  name: string;
  cell: (row: T) => ReactNode;
  /** `wrap` is for long text, and `actions` for buttons without a visible heading. */
  kind?: "number" | "wrap" | "actions";
}

interface TableProps<T> {
  name: string;
  rows: T[];
  rowKey: (row: T) => string | number;
  columns: (Column<T> | false)[];
  empty: ReactNode;
}

export function Table<T>({ name, rows, rowKey, empty, ...props }: TableProps<T>) {
  if (rows.length === 0) return empty;
  const columns = props.columns.filter((column) => column !== false);
  return (
    <div className="table" ref={keepFitted}>
      <table aria-label={name}>
        <thead>
          <tr>
            {columns.map(({ name, kind }) => (
              <th key={name} className={kind} scope="col">
                <span>{name}</span>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={rowKey(row)}>
              {columns.map(({ name, kind, cell }) => (
                <td key={name} className={kind} data-name={name}>
                  <div>{cell(row) || (kind !== "actions" && <span className="muted">–</span>)}</div>
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

interface PagerProps<T> {
  cursor: Cursor<T>;
  page: { items: unknown[]; total?: number; next?: T | null };
}

export function Pager<T>({ cursor, page: { items, total, next } }: PagerProps<T>) {
  if (items.length === 0 && cursor.page === 0 && next == null) return null;
  const before = cursor.page * PAGE_SIZE;
  const forward = () => {
    if (next != null && next !== cursor.after) cursor.forward(next);
  };
  return (
    <div className="pager">
      <span role="status" aria-label="Results">
        {total === undefined || items.length === 0
          ? `Page ${cursor.page + 1}`
          : `${count(before + 1)}–${count(before + items.length)} of ${count(total)}`}
      </span>
      {(cursor.page > 0 || next != null) && (
        <>
          <button aria-disabled={cursor.page === 0} onClick={cursor.back}>
            <ChevronLeft /> Previous
          </button>
          <button aria-disabled={next == null} onClick={forward}>
            Next <ChevronRight />
          </button>
        </>
      )}
    </div>
  );
}

/** Returns one page of a list that the API sends whole. */
export function pageOf<T>(all: T[], { after = 0 }: Cursor<number>) {
  const end = after + PAGE_SIZE;
  return { items: all.slice(after, end), total: all.length, next: end < all.length ? end : null };
}
