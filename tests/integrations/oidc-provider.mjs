// npm's oidc-provider on loopback. It takes any name and password, and only anna is of the staff.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "../../build/oidc/node_modules/oidc-provider/lib/index.js";

const [port, certificate, key, page, secret] = process.argv.slice(2);
const provider = new Provider(`https://127.0.0.1:${port}`, {
  clients: [
    { client_id: "secret", client_secret: secret, redirect_uris: [page] },
    { client_id: "public", token_endpoint_auth_method: "none", redirect_uris: [page] },
  ],
  pkce: { required: () => true },
  claims: { profile: ["preferred_username"], groups: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, preferred_username: sub, groups: [sub === "anna" ? "staff" : "guests"] }),
  }),
});
const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
createServer(tls, provider.callback()).listen(port, "127.0.0.1");
