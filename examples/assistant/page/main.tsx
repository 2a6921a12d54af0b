import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { RingpostProvider } from "ringpost/react";

import type { Session } from "../server/app.ts";
import { call } from "./api.ts";
import { App } from "./App.tsx";
import { Welcome } from "./Welcome.tsx";

const token = async () => (await call("POST", "/api/token")).text();

const root = createRoot(document.getElementById("app")!);
try {
  const session: Session = await (await call("GET", "/api/session")).json();
  root.render(
    <StrictMode>
      <RingpostProvider url={session.clientUrls} user={session.user} token={token}>
        <App account={session} />
      </RingpostProvider>
    </StrictMode>,
  );
} catch (error) {
  root.render(<main><Welcome title="Welcome to Wayfare" text={(error as Error).message} /></main>);
}
