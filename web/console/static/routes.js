// The pages. One with a label is in the menu; its icon is a path in a square of 24.
export const routes = [
  { path: "", page: "overview", label: "Overview", icon: "M3 12h4l3-8 4 16 3-8h4" },
  {
    path: "volumes", page: "volumes", label: "Volumes", group: "Storage",
    icon: "M4 6a8 3 0 0 0 16 0A8 3 0 0 0 4 6v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0",
  },
  { path: "volumes/:name", page: "volume" },
  { path: "stores", page: "stores", label: "Stores and schedules", icon: "M3 4h18v5H3zM5 9v11h14V9M10 13h4" },
  { path: "iscsi", page: "iscsi", label: "iSCSI", icon: "M9 3v5M15 3v5M6 8h12v3a6 6 0 0 1-12 0zM12 17v4" },
  { path: "iscsi/:name", page: "iscsi-target" },
  { path: "files", page: "files", label: "Shared files", icon: "M3 5h6l2 3h10v11H3z" },
  { path: "trash", page: "trash", label: "Trash", icon: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13" },
  {
    path: "servers", page: "servers", label: "Servers", group: "Cluster",
    icon: "M3 4h18v6H3zM3 14h18v6H3zM7 7h1M7 17h1",
  },
  { path: "jobs", page: "jobs", label: "Jobs", icon: "M3 12a9 9 0 0 0 18 0 9 9 0 0 0-18 0M12 7v5l3 2" },
  {
    path: "notifications", page: "notifications", label: "Notifications",
    icon: "M4 17h16l-2-3V9A6 6 0 0 0 6 9v5zM10 21h4",
  },
  { path: "access", page: "access", label: "Access", icon: "M5 11h14v10H5zM8 11V7a4 4 0 0 1 8 0v4" },
  { path: "audit", page: "audit", label: "Audit", icon: "M5 3h14v18H5zM9 8h6M9 12h6M9 16h3" },
];
