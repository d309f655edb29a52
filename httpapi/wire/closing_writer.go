package wire

import "net/http"

// connectionCloseHeaderWriter is the http.ResponseWriter of a request that net/http serves. Once
// the server has begun to shut down, connectionCloseHeaderWriter adds "Connection: close" to the
// response headers, even if the request arrived before the shutdown. Without that header, the
// client would send its next request on a connection that is about to be closed. FastResponseWriter
// does the same on the fast path.
//
// http.Server.SetKeepAlivesEnabled would add the header too, but it also closes idle connections
// immediately. Idle connections must stay open during Server.DrainConns.
type connectionCloseHeaderWriter struct {
	http.ResponseWriter
	server *Server
}

// setCloseHeaderOnShutdown marks the response as the last one on its connection if the server is
// shutting down. It has no effect once the response's headers have been written.
func (w *connectionCloseHeaderWriter) setCloseHeaderOnShutdown() {
	if w.server.shutdownCtx.Err() != nil {
		w.Header()["Connection"] = []string{"close"}
	}
}

func (w *connectionCloseHeaderWriter) WriteHeader(status int) {
	w.setCloseHeaderOnShutdown()
	w.ResponseWriter.WriteHeader(status)
}

func (w *connectionCloseHeaderWriter) Write(p []byte) (int, error) {
	w.setCloseHeaderOnShutdown()
	return w.ResponseWriter.Write(p)
}

// FlushError is called by http.ResponseController.Flush. A flush may write the response headers, so
// FlushError must set the Connection header first, as Write does.
func (w *connectionCloseHeaderWriter) FlushError() error {
	w.setCloseHeaderOnShutdown()
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// Unwrap gives http.ResponseController access to deadlines and full-duplex mode.
func (w *connectionCloseHeaderWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
