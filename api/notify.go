package api

import (
	"fmt"
	"strings"
	"time"
)

// Sends says in words what a channel gets.
func (c *Channel) Sends() string {
	if c.EverySeconds > 0 {
		return fmt.Sprint("a sign of life every ", time.Duration(c.EverySeconds)*time.Second)
	}
	text := "problems"
	if c.ErrorsOnly {
		text = "errors"
	}
	text += fmt.Sprint(" that last ", time.Duration(c.DelaySeconds)*time.Second)
	if len(c.To) > 0 {
		text += ", to " + strings.Join(c.To, ", ")
	}
	return text
}

// Condition says in words whether deliveries to a channel work.
func (c *Channel) Condition() string {
	switch {
	case c.Failure == "":
		return "ok"
	case c.Waiting == 0:
		return "failing: " + c.Failure
	}
	return fmt.Sprintf("failing, %d waiting: %s", c.Waiting, c.Failure)
}
