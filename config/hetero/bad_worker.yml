# One faulty machine keeps running at a third of its speed, from ten minutes on.
- slow: {pipeline: last, factor: 3.04, start: 600}
