module nats

go 1.26.0
