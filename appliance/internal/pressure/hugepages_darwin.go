package pressure

func adviseHugePages([]byte) {}
