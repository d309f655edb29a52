package limits

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestReplyCreditIsUsedOnceAndExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c replyCredits
		for range 3 {
			c.add("ann")
		}
		c.add("bob")
		if !c.take("bob") || c.take("bob") || c.take("eve") {
			t.Error("bob must get one reply, and eve none")
		}
		time.Sleep(2*replyCreditLifetime - time.Second)
		if !c.take("ann") {
			t.Error("the credit has expired early")
		}
		time.Sleep(time.Second)
		if c.take("ann") {
			t.Error("the credit has not expired")
		}
	})
}
