import { CircleAlert, Info } from "lucide-react";
import type { ReactNode } from "react";

import { isRefusal } from "../api/cache";

export function Empty({ title, children }: { title: string; children?: ReactNode }) {
  return (
    <div className="empty">
      <strong>{title}</strong>
      {children && <p>{children}</p>}
    </div>
  );
}

export function Notice({
  tone = "info",
  children,
}: {
  tone?: "info" | "warn";
  children: ReactNode;
}) {
  return (
    <div className={`notice ${tone}`}>
      {tone === "info" ? <Info /> : <CircleAlert />}
      <div>{children}</div>
    </div>
  );
}

export function Problem({ error, note }: { error?: { message: string } | null; note?: string }) {
  if (!error) return null;
  const { message } = error;
  return (
    <div className="notice bad" role="alert">
      <CircleAlert />
      <div>
        {message.charAt(0).toUpperCase() + message.slice(1)}. {note}
      </div>
    </div>
  );
}

interface LoadedProps<T> {
  query: { data: T | undefined; error: Error | null; isPlaceholderData?: boolean };
  children: (data: T) => ReactNode;
}

/** Shows a query's data. After a fault it keeps the last data, but not after a refusal. */
export function Loaded<T>({ query, children }: LoadedProps<T>) {
  const { data, error, isPlaceholderData } = query;
  if (error && (data === undefined || isRefusal(error))) return <Problem error={error} />;
  if (data === undefined) return <div className="empty loading">Loading…</div>;
  return (
    <div className="contents" aria-busy={isPlaceholderData}>
      <Problem error={error} note="The data below may be out of date." />
      {children(data)}
    </div>
  );
}
