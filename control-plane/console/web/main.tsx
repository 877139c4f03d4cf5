import { QueryClientProvider } from "@tanstack/react-query";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";

import { cache } from "./api/cache";
import { followLink } from "./api/login";
import { App } from "./App";
import "./styles/theme.css";
import "./styles/layout.css";
import "./styles/controls.css";
import "./styles/data.css";
import "./styles/documents.css";

// A link that is pasted into an open console changes only the fragment.
addEventListener("hashchange", () => {
  if (/^#(code|error)=/.test(location.hash)) location.reload();
});

const loginError = await followLink();
const root = document.getElementById("root");
if (root) {
  createRoot(root).render(
    <StrictMode>
      <QueryClientProvider client={cache}>
        <App loginError={loginError} />
      </QueryClientProvider>
    </StrictMode>,
  );
}
