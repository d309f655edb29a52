package wire

// MinConnBytes is the least memory that a connection is charged. It covers ordinary requests.
const MinConnBytes = 40 << 10

// What a connection holds on to in net/http and crypto/tls, including goroutine stacks.
// TestStalledConnectionsStayWithinTheirCharge compares these figures with the real memory.
const (
	// goroutineBytes applies off the event loop: in a handshake, or in net/http.
	goroutineBytes = 24 << 10
	tlsBytes       = 8 << 10
	// headerFieldBytes is the cost of an entry in an http.Header, without the text.
	headerFieldBytes = 128
	// bufferGrowthFactor is the memory for each buffered byte. Buffers are copied, and double.
	bufferGrowthFactor = 3
	// chargeStep keeps a client that trickles bytes from changing its charge with each byte.
	chargeStep = 8 << 10
)

// estimateMemory returns an upper estimate of the connection's memory, in bytes.
func (c *httpConn) estimateMemory() int {
	n := len(c.bufferedInput) + c.framingScanner.peakHeaderMemory
	if c.idleTracker.socket.Load() == nil {
		n += goroutineBytes
	}
	if conn, ok := c.Conn.(*tlsConn); ok {
		n += tlsBytes + conn.input.estimateMemory()
	}
	return n
}

// updateCharge raises the connection's charge to its estimated memory plus extraBytes. If the total
// then exceeds ConnLimits.MaxMemory, it evicts connections, which may include c. It never lowers
// the charge, because buffers do not shrink. Only the goroutine that reads from c may call it.
func (c *httpConn) updateCharge(extraBytes int) {
	n := (c.estimateMemory() + extraBytes + chargeStep - 1) / chargeStep * chargeStep
	if n <= max(c.peakMemory, MinConnBytes) {
		return
	}
	c.peakMemory = n
	c.server.setCharge(c, int64(n))
	c.server.makeRoom(c, 0)
}

// makeRoom evicts connections in favor of c until n more bytes fit in ConnLimits.MaxMemory, and
// reports whether it succeeded.
func (s *Server) makeRoom(c *httpConn, n int64) bool {
	for !s.hasRoom(n) {
		if evicted := s.evictIdleConn(false, c.clientKey); !evicted {
			return false
		}
	}
	return true
}

func (s *Server) hasRoom(n int64) bool {
	limit := s.limits.Load().MaxMemory
	return limit == 0 || s.chargedBytes.Load()+n <= limit
}

// setCharge sets the charge of an open connection to n bytes.
func (s *Server) setCharge(c *httpConn, n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, isOpen := s.conns[c]; isOpen {
		s.setChargeLocked(c, n)
	}
}

func (s *Server) setChargeLocked(c *httpConn, n int64) {
	delta := n - c.chargedBytes.Swap(n)
	if !c.isOverConnLimit {
		s.chargedBytes.Add(delta)
	}
}
