import { useEffect } from "react";

import { useLive } from "../api/cache";
import { api } from "../api/client";
import { saveReturnPath } from "../api/login";
import { NO_LEADER } from "../components/Problems";
import { Notice, Problem } from "../components/states";
import icon from "../icon.svg";
import { paths } from "../paths";

export function Login({ error }: { error: string | null }) {
  const options = useLive(["login"], (signal) => api.GET("/api/v1/login", { signal }));
  const hasSso = options.data?.sso;
  useEffect(() => {
    document.title = "Sign in · Towline";
  }, []);
  return (
    <main className="login">
      <div className="card">
        <img src={icon} alt="" width={40} height={40} />
        <h1>Sign in to Towline</h1>
        <Problem error={error === null ? options.error : { message: `Sign-in failed: ${error}` }} />
        {options.data?.available === false && (
          <Notice tone="warn">
            <p>
              This member has no leader, so nobody can sign in. The control plane may have lost its
              quorum. Follow the <a href={paths.runbook(NO_LEADER)}>runbook</a>.
            </p>
          </Notice>
        )}
        {hasSso && (
          <a className="button primary" href="/auth/oidc/start" onClick={saveReturnPath}>
            Sign in with SSO
          </a>
        )}
        <p className="muted">{hasSso ? "Or open" : "Open"} the console from your terminal:</p>
        <pre>tow console</pre>
        <p className="muted">
          On a machine without a browser, <code>tow console --print-url</code> prints a link that
          works once.
        </p>
      </div>
    </main>
  );
}
