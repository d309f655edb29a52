package fakes

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

// Firebase is an http.Handler for Google's token endpoint and for the project "northwind" of
// Firebase Cloud Messaging. The zero value is ready for use. It follows
// https://developers.google.com/identity/protocols/oauth2/service-account#httprest and
// https://firebase.google.com/docs/reference/fcm/rest/v1/projects.messages/send.
//
// A device token that starts with a key of firebaseErrors and a colon gets that error.
type Firebase struct {
	mu       sync.Mutex
	logins   int
	expiries map[string]time.Time // by access token
	accepted []FirebaseRequest
}

// FirebaseRequest is a request to send a message.
type FirebaseRequest struct {
	Host string
	Body string
}

// FirebaseKeyID identifies the only key that Firebase accepts.
const FirebaseKeyID = "key1"

const firebaseEmail = "push@northwind.iam.gserviceaccount.com"

var firebaseKey = sync.OnceValue(func() *rsa.PrivateKey {
	key, _ := rsa.GenerateKey(rand.Reader, 2048) // fails only for an invalid size
	return key
})

// FirebaseKeyFile returns a service account's key for a Firebase that is served at origin.
func FirebaseKeyFile(origin, keyID string) string {
	der, _ := x509.MarshalPKCS8PrivateKey(firebaseKey())
	text, _ := json.MarshalIndent(map[string]string{
		"type": "service_account", "project_id": "northwind", "client_email": firebaseEmail,
		"private_key_id": keyID, "token_uri": origin + "/token",
		"private_key": string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})),
	}, "", "  ")
	return string(text)
}

type firebaseError struct {
	code                     int
	status, message, details string
}

func fcmErrorDetail(code string) string {
	return `{"@type": "type.googleapis.com/google.firebase.fcm.v1.FcmError", "errorCode": "` + code + `"}`
}

// The sources are https://firebase.google.com/docs/reference/fcm/rest/v1/ErrorCode, and responses
// quoted in issue 719 of firebase-admin-go (project-quota) and 1064 of firebase-admin-java (malformed).
var firebaseErrors = map[string]firebaseError{
	"unregistered": {404, "NOT_FOUND", "", fcmErrorDetail("UNREGISTERED")},
	"not-found":    {404, "NOT_FOUND", "", ""},
	"bad-device-token": {400, "INVALID_ARGUMENT", "", fcmErrorDetail("INVALID_ARGUMENT") + `,
		{"@type": "type.googleapis.com/google.firebase.fcm.v1.ApnsError",
		"statusCode": 400, "reason": "BadDeviceToken"}`},
	"apns": {401, "UNAUTHENTICATED", "", `{"@type": "type.googleapis.com/google.firebase.fcm.v1.ApnsError",
		"statusCode": 403, "reason": "InvalidProviderToken"},` + fcmErrorDetail("THIRD_PARTY_AUTH_ERROR")},
	"unauthenticated": {401, "UNAUTHENTICATED", "", ""},
	"foreign":         {403, "PERMISSION_DENIED", "", fcmErrorDetail("SENDER_ID_MISMATCH")},
	"no-role":         {403, "PERMISSION_DENIED", "", ""},
	"device-quota":    {429, "RESOURCE_EXHAUSTED", "", fcmErrorDetail("QUOTA_EXCEEDED")},
	"project-quota": {429, "RESOURCE_EXHAUSTED", "",
		`{"@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": "RATE_LIMIT_EXCEEDED"}`},
	"malformed": {400, "INVALID_ARGUMENT", "The registration token is not a valid FCM registration token",
		fcmErrorDetail("INVALID_ARGUMENT")},
	"invalid": {400, "INVALID_ARGUMENT", "", fcmErrorDetail("INVALID_ARGUMENT") + `,
		{"@type": "type.googleapis.com/google.rpc.BadRequest", "fieldViolations": [{"field": "message.token"}]}`},
	"too-big": {400, "INVALID_ARGUMENT", "", fcmErrorDetail("INVALID_ARGUMENT")},
}

func (f *Firebase) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	switch r.Method + " " + r.RequestURI {
	case "POST /token":
		f.logIn(w, r)
	case "POST /v1/projects/northwind/messages:send":
		f.send(w, r)
	default:
		http.NotFound(w, r)
	}
}

func (f *Firebase) logIn(w http.ResponseWriter, r *http.Request) {
	assertion := r.PostFormValue("assertion")
	if r.PostFormValue("grant_type") != "urn:ietf:params:oauth:grant-type:jwt-bearer" ||
		!isValidAssertion(assertion, r.Host) {
		w.WriteHeader(http.StatusBadRequest) // unlike Google, echo the secret
		fmt.Fprintf(w, `{"error": "invalid_grant", "error_description": "Invalid JWT: %s"}`, assertion)
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.logins++; f.expiries == nil {
		f.expiries = map[string]time.Time{}
	}
	token := fmt.Sprint("ya29.hunter2-", f.logins)
	f.expiries["Bearer "+token] = time.Now().Add(time.Hour)
	fmt.Fprintf(w, `{"access_token": %q, "token_type": "Bearer", "expires_in": 3600}`, token)
}

func isValidAssertion(assertion, host string) bool {
	parts := strings.Split(assertion, ".")
	if len(parts) != 3 {
		return false
	}
	decode := func(i int) []byte {
		b, _ := base64.RawURLEncoding.DecodeString(parts[i])
		return b
	}
	header := struct{ Alg, Kid string }{Kid: FirebaseKeyID} // kid is optional
	var claims struct {
		Iss, Scope, Aud string
		Iat, Exp        int64
	}
	digest, now := sha256.Sum256([]byte(parts[0]+"."+parts[1])), time.Now().Unix()
	return rsa.VerifyPKCS1v15(&firebaseKey().PublicKey, crypto.SHA256, digest[:], decode(2)) == nil &&
		json.Unmarshal(decode(0), &header) == nil && json.Unmarshal(decode(1), &claims) == nil &&
		header.Alg == "RS256" && header.Kid == FirebaseKeyID &&
		claims.Iss == firebaseEmail && strings.HasSuffix(claims.Aud, "://"+host+"/token") &&
		slices.Contains(strings.Fields(claims.Scope), "https://www.googleapis.com/auth/firebase.messaging") &&
		claims.Iat <= now && now < claims.Exp && claims.Exp <= claims.Iat+3600
}

func (f *Firebase) send(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	var request struct{ Message struct{ Token string } }
	if !strings.HasPrefix(r.Header.Get("Content-Type"), "application/json") || json.Unmarshal(body, &request) != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	kind, _, _ := strings.Cut(request.Message.Token, ":")
	if !time.Now().Before(f.expiries[r.Header.Get("Authorization")]) {
		kind = "unauthenticated"
	}
	if e, fails := firebaseErrors[kind]; fails {
		w.WriteHeader(e.code)
		fmt.Fprintf(w, `{"error": {"code": %d, "message": %q, "status": %q, "details": [%s]}}`,
			e.code, e.message, e.status, e.details)
		return
	}
	f.accepted = append(f.accepted, FirebaseRequest{r.Host, string(body)})
	fmt.Fprintf(w, `{"name": "projects/northwind/messages/%d"}`, len(f.accepted))
}

// Accepted returns the successful requests, oldest first.
func (f *Firebase) Accepted() []FirebaseRequest {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.accepted)
}

// Logins returns the number of access tokens that were issued.
func (f *Firebase) Logins() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.logins
}

// RevokeTokens invalidates the access tokens that were issued so far.
func (f *Firebase) RevokeTokens() {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.expiries)
}
