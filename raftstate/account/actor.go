package account

import (
	"context"
	"strings"
)

// Actor identifies the credential that makes a change. It is stored with whatever the change
// creates, and appears in the audit log. An Actor has one of three forms:
//
//	key:ID     an API key
//	link:ID    a portal link, with the ID of the API key that signed the link
//	any other  an operator, such as the name of a token
type Actor string

const (
	keyActorPrefix  = "key:"
	linkActorPrefix = "link:"
)

// Actor returns the Actor for the principal's credential.
func (p *Principal) Actor() Actor {
	if p.ViaPortalLink {
		return Actor(linkActorPrefix + p.KeyID)
	}
	return Actor(keyActorPrefix + p.KeyID)
}

// KeyID returns the ID of the API key that acted, either directly or through a portal link. It
// returns "" for an operator.
func (a Actor) KeyID() string {
	for _, prefix := range []string{keyActorPrefix, linkActorPrefix} {
		if id, ok := strings.CutPrefix(string(a), prefix); ok {
			return id
		}
	}
	return ""
}

type actorContextKey struct{}

// ContextWithActor returns a context whose changes to the replicated state are attributed to the
// actor. The public API and the admin API each call it before they run a handler, so handlers never
// have to pass the actor on themselves.
func ContextWithActor(ctx context.Context, actor Actor) context.Context {
	return context.WithValue(ctx, actorContextKey{}, actor)
}

// ActorFrom returns the actor that ContextWithActor stored, or "" if there is none.
func ActorFrom(ctx context.Context) Actor {
	actor, _ := ctx.Value(actorContextKey{}).(Actor)
	return actor
}
