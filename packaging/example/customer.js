import express from "express";
import { Webhook } from "standardwebhooks";

const webhook = new Webhook(process.env.WEBHOOK_SECRET);
const app = express();

app.post("/", express.raw({ type: "application/json" }), (req, res) => {
  let event;
  try {
    event = webhook.verify(req.body, req.headers);
  } catch {
    return res.sendStatus(401);
  }
  console.log("Customer received", event.type, JSON.stringify(event.data));
  res.sendStatus(204);
});

app.listen(4000, "127.0.0.1").on("listening", () => console.log("Customer is listening"));
