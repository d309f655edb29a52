import { eventMessage } from "forebay";
import pg from "pg";

const [account, id, cents] = process.argv.slice(2);
const event = eventMessage("invoice.paid", { id, cents: Number(cents) });

const db = new pg.Client(process.env.DATABASE_URL);
await db.connect();
await db.query("BEGIN");
await db.query("INSERT INTO payments VALUES ($1, $2, $3)", [account, id, cents]);
await db.query("INSERT INTO forebay_outbox (account, message) VALUES ($1, $2)", [account, event]);
await db.query("COMMIT");
await db.end();
