// A real OpenID provider on loopback, for the tests of single sign-on here and in tests/system.
//
// Usage: node identity-provider.js PORT. It prints its issuer. Any password is valid.

import { createHash } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import Provider from "oidc-provider";

const GROUPS = { anna: ["ml-team"], olga: ["platform"], eve: ["sales"] };

const server = createServer().listen(Number(process.argv[2]), "127.0.0.1");
await once(server, "listening");
const issuer = `http://127.0.0.1:${server.address().port}`;

const provider = new Provider(issuer, {
  clients: [
    {
      client_id: "dagmar",
      client_secret: "SECRET",
      token_endpoint_auth_method: "client_secret_post",
      grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
      // A native client may use any port on loopback.
      application_type: "native",
      redirect_uris: ["http://127.0.0.1/"],
    },
  ],
  features: { deviceFlow: { enabled: true } },
  pkce: { required: () => true },
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  conformIdTokenClaims: false,
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: GROUPS[sub] }),
  }),
});

// Issues the token of a job as GitHub Actions does, with the claims in the query.
provider.use(async (ctx, next) => {
  if (ctx.path !== "/job-token") return next();
  ctx.assert(ctx.get("authorization") === "Bearer runner", 401);
  const { audience, ...claims } = ctx.query;
  const client = new provider.Client({
    client_id: audience,
    token_endpoint_auth_method: "none",
    redirect_uris: [issuer],
  });
  const token = new provider.IdToken({}, { ctx, client });
  token.set("sub", `repo:${claims.repository}:ref:${claims.ref}`);
  for (const [name, value] of Object.entries(claims)) token.set(name, value);
  ctx.body = { value: await token.issue({ use: "idtoken" }) };
});

provider.use(async (ctx, next) => {
  if (ctx.path !== "/set-group") return next();
  GROUPS[ctx.query.user] = [ctx.query.group];
  ctx.status = 204;
});

// Requires PKCE in the device flow too, as Keycloak can.
const challenges = new Map();
provider.use(async (ctx, next) => {
  await next();
  const form = ctx.oidc?.body ?? {};
  if (ctx.body?.device_code && form.code_challenge_method === "S256") {
    challenges.set(ctx.body.device_code, form.code_challenge);
  }
  if (!form.device_code) return;

  const hash = createHash("sha256").update(form.code_verifier ?? "");
  if (hash.digest("base64url") !== challenges.get(form.device_code)) {
    ctx.status = 400;
    ctx.body = { error: "invalid_grant", error_description: "PKCE verification failed" };
  }
});

server.on("request", provider.callback());
console.log(issuer);
