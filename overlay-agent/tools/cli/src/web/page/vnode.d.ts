// The virtual DOM types that `dom.js` renders.

export type Attributes = Record<string, string | number | boolean | null | undefined>;
export type VNode = { tag: string; attributes: Attributes; children: (VNode | string)[] };
export type Content = VNode | string | number | false | null | undefined | Content[];
